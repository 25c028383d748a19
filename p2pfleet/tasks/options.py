"""The options of each task. A task inherits them, and its command is derived from them.

An option is also a keyword of the task's method in the Python API. ``--help`` reads this module,
which therefore stays outside ``tasks``: that package imports numpy.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import partial
from numbers import Integral, Real
from os import PathLike
from os.path import abspath, expanduser
from pathlib import Path
from typing import Annotated, Any, get_args

from p2pfleet.core.errors import option, usage_error

INPUT, RESULTS, PROMPTS, SAMPLING = "Input and output", "Results", "Prompts", "Sampling"
FOR_TEXT, FOR_PICTURES, FOR_SOUND = "Text", "Pictures", "Sound"
GROUPS = INPUT, PROMPTS, RESULTS, SAMPLING, FOR_TEXT, FOR_PICTURES, FOR_SOUND
RATES = range(1_000, 1_000_001)


@dataclass(frozen=True)
class Option:
    """Annotates a field of :class:`TaskOptions`. The command takes the first of the field's types.

    Attributes:
        group: Its heading in ``--help``. That of a medium also restricts it to models for it.
        check: Returns the remedy if a value is invalid. It is not asked about the default.
        flag: For a switch, the only flag, which gives the opposite of the default.
    """

    group: str
    help: str
    metavar: str | None = None
    check: Callable[[Any], str | None] = lambda value: None
    choices: Sequence[str] = ()
    flag: str = ""


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """The base of each task's options. An invalid value raises :class:`P2pfleetError`."""

    @classmethod
    def declared(cls) -> dict[str, Option]:
        """Return the options by name."""
        return {field.name: get_args(field.type)[1] for field in fields(cls) if field.init}

    def results_file(self) -> Path | None:
        """Return where the job's results go, if the task's ``output`` is made from them."""
        return None

    def __post_init__(self) -> None:
        for name, declared in self.declared().items():
            if (value := getattr(self, name)) is getattr(type(self), name):
                continue
            remedy = declared.check(value)
            if declared.choices and value not in declared.choices:
                remedy = f"Choose one of {', '.join(declared.choices)}."
            if remedy:
                raise usage_error(f"{option(name)} cannot be {value!r}.", remedy)


def check_count(value: object) -> str | None:
    """Return the remedy unless ``value`` is a positive integer."""
    is_valid = not isinstance(value, bool) and isinstance(value, Integral) and int(value) > 0
    return None if is_valid else "Give a whole number from 1 up."


def _string(value: object) -> str | None:
    return None if isinstance(value, str) else "Give a string."


def _up_to(most: int, unit: str, value: object, zero: bool = True) -> str | None:
    is_valid = isinstance(value, Real) and 0 <= float(value) <= most and (zero or value)
    return None if is_valid else f"Give {unit} between 0 and {most:,}."


def _rate(value: object) -> str | None:
    return None if value in RATES else f"Give samples a second, from {RATES[0]:,} to {RATES[-1]:,}."


# fmt: off
Column = Annotated[str | None, Option(
    INPUT, "The table's column to read, if there is a choice.", "NAME")]
MaxTokens = Annotated[int | None, Option(
    FOR_TEXT, "Truncate texts to N tokens (default: the model's limit).", "N", check_count)]
Pages = Annotated[str | int | None, Option(
    INPUT, "Read only these pages of each document, as in 3-10 or 1,5-.", "PAGES")]
Pooling = Annotated[str | None, Option(
    RESULTS, "How token vectors become one vector (default: as the model is configured).",
    choices=("mean", "cls", "max", "last"))]
Prefix = Annotated[str, Option(
    FOR_TEXT, "Put TEXT before every text, such as 'query: ' for E5.", "TEXT", _string)]
PromptName = Annotated[str | None, Option(
    FOR_TEXT, "Apply one of the model's own prompts, such as 'query'.", "NAME", _string)]
Track = Annotated[int | None, Option(
    FOR_SOUND, "Use only this sound track, from 1 (default: mix those with the first one's "
    "language and codec).", "N", check_count)]


@dataclass(frozen=True, kw_only=True)
class MediaOptions(TaskOptions):
    """The options of a task whose model may take text, pictures or sound."""

    column: Column = None
    pages: Pages = None
    max_tokens: MaxTokens = None
    chunk: Annotated[bool, Option(
        FOR_TEXT, "Give a row for each chunk of a long text, with its offsets, instead of "
        "truncating.")] = False
    chunk_overlap: Annotated[int | None, Option(
        FOR_TEXT, "Begin each chunk with the last N tokens of the one before (default: 0).", "N",
        lambda value: None if value == 0 else check_count(value))] = None
    pixel_range: Annotated[str | tuple[float, float] | None, Option(
        FOR_PICTURES, "The values of black and white in pictures of over 8 bits, or each picture's "
        "own extremes (default: the bits that the whole input uses).", "LOW:HIGH|each")] = None
    fast_decode: Annotated[bool, Option(
        FOR_PICTURES, "Decode large JPEG photos at a reduced size. It is faster, but changes "
        "results slightly.")] = False
    window: Annotated[float | None, Option(
        FOR_SOUND, "Cut recordings into windows of this length (default: the model's).", "SECONDS",
        partial(_up_to, 3_600, "seconds", zero=False))] = None
    overlap: Annotated[float, Option(
        FOR_SOUND, "How far consecutive windows overlap (default: 0).", "SECONDS",
        partial(_up_to, 3_600, "seconds"))] = 0
    rate: Annotated[int | None, Option(
        FOR_SOUND, "The sample rate that the model was trained at, if it states none.",
        "HZ", _rate)] = None
    track: Track = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.chunk_overlap is not None and not self.chunk:
            raise usage_error(
                f"{option('chunk_overlap')} applies only to chunks.",
                f"Add {option('chunk', True)}.",
            )


@dataclass(frozen=True, kw_only=True)
class EmbedOptions(MediaOptions):
    normalize: Annotated[bool | None, Option(
        RESULTS, "Scale vectors to unit length (default: as the model is configured).")] = None
    pooling: Pooling = None
    prefix: Prefix = ""
    prompt_name: PromptName = None


@dataclass(frozen=True, kw_only=True)
class ClassifyOptions(MediaOptions):
    top: Annotated[int | None, Option(
        RESULTS, "Number of labels for each row (default: 1, or all that reach --min-score).", "N",
        check_count)] = None
    labels: Annotated[str | Sequence[str] | None, Option(
        RESULTS, "Choose among your own labels, with an entailment (NLI) model for text, or "
        "CLIP or SigLIP for pictures. For an adapter: its classes. For sound: a text or CSV file "
        "with the model's labels.", "A,B,...")] = None
    template: Annotated[str | None, Option(
        RESULTS, "The sentence for each of --labels (default: 'This example is {}.', or for "
        "pictures 'This is a photo of {}.').", "TEXT")] = None
    multi_label: Annotated[bool, Option(
        RESULTS, "Score each of --labels, or each class of an adapter, independently.")] = False
    pair: Annotated[str | None, Option(
        FOR_TEXT, "The column of second texts, for a model that takes pairs.", "NAME")] = None
    min_score: Annotated[float | None, Option(
        FOR_SOUND, "Omit detections that score below X, from 0 to 1.", "X",
        partial(_up_to, 1, "a number"))] = None


@dataclass(frozen=True, kw_only=True)
class RerankOptions(TaskOptions):
    query: Annotated[str | None, Option(
        INPUT, "The table's column of queries. For files, the query itself.", "NAME")] = None
    passage: Annotated[str | None, Option(INPUT, "The table's column of passages.", "NAME")] = None
    pages: Pages = None
    max_tokens: MaxTokens = None
    prompt_name: PromptName = None


@dataclass(frozen=True, kw_only=True)
class TrainOptions(TaskOptions):
    column: Column = None
    label: Annotated[str | None, Option(
        INPUT, "The table's column of labels (default for files: the name of each one's folder).",
        "NAME", _string)] = None
    number: Annotated[bool, Option(
        INPUT, "The labels are numbers to predict, and not classes.")] = False
    output: Annotated[str | PathLike[str] | None, Option(
        RESULTS, "The new model's folder (required). The rows' vectors go to "
        "FOLDER-vectors.parquet.",
        "FOLDER", lambda value: None if isinstance(value, str | PathLike) else "Give a path.",
    )] = None
    pooling: Pooling = None
    max_tokens: MaxTokens = None
    prefix: Prefix = ""
    prompt_name: PromptName = None

    def folder(self) -> Path:
        """Return where the model goes. Raises :class:`P2pfleetError` if that is not given."""
        if not self.output or not (folder := Path(abspath(expanduser(self.output)))).name:
            raise usage_error("the model needs a folder.", f"Name a new one: {option('output')}.")
        return folder

    def results_file(self) -> Path:
        """Return the file of the rows' vectors."""
        return (folder := self.folder()).with_name(f"{folder.name}-vectors.parquet")


@dataclass(frozen=True, kw_only=True)
class EntityOptions(TaskOptions):
    column: Column = None
    pages: Pages = None
    aggregation: Annotated[str, Option(
        RESULTS, "Label whole words by their first token (default), or label each token.",
        choices=("first", "simple"))] = "first"
    max_tokens: Annotated[int | None, Option(
        FOR_TEXT, "Read long texts in windows of N tokens (default: the model's limit).", "N",
        check_count)] = None
    chunk_overlap: Annotated[int | None, Option(
        FOR_TEXT, "Begin each window with the last N tokens of the one before (default: a quarter "
        "of a window, at most 128).", "N", check_count)] = None


@dataclass(frozen=True, kw_only=True)
class TranscribeOptions(TaskOptions):
    column: Column = None
    language: Annotated[str | None, Option(
        FOR_SOUND, "The spoken language, as in de or German (default: detect it).", "CODE")] = None
    vocabulary: Annotated[str | PathLike[str] | Sequence[str] | None, Option(
        FOR_SOUND, "Names and terms that the model should spell as you do, or a .txt file with "
        "one on each line.", "A,B,...")] = None
    mel_bits: Annotated[int, Option(
        FOR_SOUND, "Send spectrograms with 8 bits (default), or with 16 at over twice the size.",
        "BITS", lambda value: None if value in (8, 16) else "Give 8 or 16.")] = 8
    translate: Annotated[bool, Option(RESULTS, "Translate the speech into English.")] = False
    subtitles: Annotated[str | None, Option(
        RESULTS, "Also write a subtitle file for each recording.", choices=("srt", "vtt"))] = None
    vad: Annotated[bool, Option(
        FOR_SOUND, "Transcribe only what a voice activity detector takes for speech (default), or "
        "all sound.")] = True
    track: Track = None


@dataclass(frozen=True, kw_only=True)
class GenerateOptions(TaskOptions):
    column: Column = None
    pages: Pages = None
    prompt: Annotated[str | PathLike[str] | None, Option(
        PROMPTS, 'Make prompts from columns, as in "Rate {title}: {text}".', "TEXT")] = None
    prompt_file: Annotated[str | PathLike[str] | None, Option(
        PROMPTS, "Read --prompt from a file.", "FILE")] = None
    system: Annotated[str, Option(
        PROMPTS, "A system message for prompts that have none.", "TEXT", _string)] = ""
    raw: Annotated[bool, Option(
        PROMPTS, "Continue each text as it is, without the chat template.")] = False
    source_language: Annotated[str | None, Option(
        PROMPTS, "The language of the texts for a multilingual translator, such as eng_Latn.",
        "CODE", _string)] = None
    target_language: Annotated[str | None, Option(
        PROMPTS, "The language into which it translates, such as deu_Latn.", "CODE",
        _string)] = None
    schema: Annotated[str | object, Option(RESULTS, "Answers fit this JSON schema.", "FILE")] = None
    choices: Annotated[str | object, Option(
        RESULTS, "Answers are one of these, each with its probability.", "A,B,C")] = None
    choices_file: Annotated[str | PathLike[str] | None, Option(
        RESULTS, "Read --choices from a file, one on each line.", "FILE")] = None
    hint: Annotated[bool, Option(
        RESULTS, "Do not add the schema or choices to the prompts.", flag="--no-hint")] = True
    think: Annotated[bool | None, Option(
        RESULTS, "Switch a model's thinking on, which adds a column 'reasoning', or off (default: "
        "as its chat template has it).")] = None
    max_tokens: Annotated[int | None, Option(
        RESULTS, "The longest answer (default: a batch request's own limit, 4096 for a picture, "
        "2048 with --think, an encoder-decoder model's own limit, or 256; more for a schema with "
        "many fields or a long text to translate).", "N")] = None
    stop: Annotated[str | Sequence[str], Option(
        RESULTS, "End an answer before this text. May be repeated.", "TEXT")] = ()
    temperature: Annotated[float | None, Option(
        SAMPLING, "Sample at this temperature (default: that of a batch file, or 0 for greedy "
        "decoding).", "T")] = None
    top_p: Annotated[float | None, Option(
        SAMPLING, "Sample from the most probable tokens that together have the probability P.",
        "P")] = None
    seed: Annotated[int, Option(SAMPLING, "The seed for sampling (default: 0).", "N")] = 0
    n: Annotated[int | None, Option(
        SAMPLING, "Answers per prompt, each in its own row (default: a batch request's own n, or "
        "1).", "N")] = None
    pictures: Annotated[bool | None, Option(
        FOR_PICTURES, "Prepare the model for pictures, or take their paths as text (default: as "
        "the first rows suggest).")] = None
    longest_side: Annotated[int | None, Option(
        FOR_PICTURES, "Scale pictures down to this size. It is faster, but loses small print "
        "(default: the model's).", "PIXELS", check_count)] = None
    greys: Annotated[int | None, Option(
        FOR_PICTURES, "Send pictures in N shades of grey. 16 shrinks a scan most, but may lose "
        "faint ink.", "N",
        lambda value: None if value in range(2, 257) else "Give 2 to 256.")] = None
    rotate: Annotated[int, Option(
        FOR_PICTURES, "Turn each picture clockwise by 90, 180 or 270 degrees.", "DEGREES",
        lambda value: None if value in (0, 90, 180, 270) else "Give 90, 180 or 270.")] = 0
    skip_blank: Annotated[bool, Option(
        FOR_PICTURES, "Show blank pages to the model too.", flag="--no-skip-blank")] = True
