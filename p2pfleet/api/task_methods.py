"""The method of each task. ``Client`` inherits them, and ``TrioClient`` makes them async."""

from __future__ import annotations

import inspect
import os
from collections.abc import (
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from functools import wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Concatenate, Literal, Protocol, TypeVar, Unpack, cast, overload

import msgspec

from p2pfleet.api.completions import Completion, completions
from p2pfleet.api.errors import checked_terms
from p2pfleet.api.job import warn_caller
from p2pfleet.api.status import Status
from p2pfleet.api.tasks import (
    Batches,
    Classification,
    Entities,
    Transcript,
    classifications,
    embeddings,
    entities_by_text,
    numbers,
    segments,
)
from p2pfleet.api.terms import Terms
from p2pfleet.convert.precision import Precision
from p2pfleet.core.errors import usage_error
from p2pfleet.evidence.error_bound import ErrorBound
from p2pfleet.evidence.folder import check_writable
from p2pfleet.local.nodes import wants_volunteers
from p2pfleet.publishing.command.destination import task_destination
from p2pfleet.publishing.command.task_request import TaskSource
from p2pfleet.publishing.records.keywords import merged, request_from
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.entities import FindEntities
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.options import TaskOptions
from p2pfleet.tasks.rerank import Rerank
from p2pfleet.tasks.task import Task
from p2pfleet.tasks.train import Train
from p2pfleet.tasks.train.head import Trained
from p2pfleet.tasks.transcribe import Transcribe


class Table(Protocol):
    """A pandas DataFrame or an Arrow table, without a need for either package."""

    def __arrow_c_stream__(self) -> object: ...


Items = str | os.PathLike[str] | Table | Iterable[object]
Result = TypeVar("Result")
Reader = Callable[[Batches], Result] | None
"""Makes a method's result from the rows; with ``None``, the task's ``conclude`` does."""


class TaskMethod[**Arguments, Usual, Frame](Protocol):
    """Tells type checkers that ``as_frame=True`` changes the result."""

    @overload
    def __call__(self, *args: Any, as_frame: Literal[True], **options: Any) -> Frame: ...
    @overload
    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Usual: ...


def _task_method[**Arguments, Result](
    method: Callable[Concatenate[Any, Arguments], Result],
) -> TaskMethod[Arguments, Result, Any]:
    return cast("TaskMethod[Arguments, Result, Any]", method)


class TaskMethods:
    """A method's body must only return what ``_run_task`` does: in trio, that is a coroutine."""

    @_task_method
    def embed(
        self,
        model: str | os.PathLike[str],
        texts: Items,
        *,
        column: str | None = None,
        normalize: bool | None = None,
        max_tokens: int | None = None,
        pooling: str | None = None,
        prefix: str = "",
        prompt_name: str | None = None,
        chunk: bool = False,
        chunk_overlap: int | None = None,
        pages: str | int | None = None,
        fast_decode: bool = False,
        pixel_range: str | tuple[float, float] | None = None,
        window: float | None = None,
        overlap: float = 0,
        rate: int | None = None,
        track: int | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> Array:
        """Compute one embedding per text or picture.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: An ONNX file, a model folder, or ``"hf:org/name"``.
            texts: Strings, a DataFrame or Arrow table, or the path of a table or of a folder of
                ``.txt`` or PDF files, whose pages each give a row. Texts longer than the model's
                limit are truncated, with a warning.
                Other encoders take pictures or sound, as :meth:`classify` does.
            column: A table's column of texts. The default is the only plausible one.
            normalize: Scale each vector to unit length. The default follows the model.
            max_tokens: Truncate texts to this many tokens instead of the model's limit.
            pooling: ``"mean"``, ``"cls"``, ``"max"`` or ``"last"``. The default follows the model.
            prefix: Text to put before each text, such as ``"query: "`` for E5 models.
            prompt_name: The model's prompt to use instead.
            chunk: Embed each chunk of a long text instead of truncating it.
            chunk_overlap: The tokens that each chunk repeats of the one before.
            pages: The pages to read of each PDF file, as in ``"3-10"``.
            fast_decode: Decode large JPEG files at a reduced size, which changes results slightly.
            pixel_range: Black and white in pictures of over 8 bits, or ``"each"``.
            window: For sound, the seconds that the model hears at once; by default the model's.
            overlap: Seconds that consecutive windows share.
            rate: The sample rate that the model was trained at, if it states none.
            track: The sound track, from 1. The default mixes those that are like the first.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, to convert or check the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            A float32 array of shape ``[len(texts), dimensions]``, in input order. A text that is
            empty or whose unit failed has a row of NaN, and a :class:`JobWarning` is issued.
            With ``chunk``, a structured array with one record per chunk: its ``embedding`` is that
            of ``texts[document][start:end]``. Likewise for each window of sound, with its ``file``,
            and times in seconds.

        Raises:
            UnitFailed: Volunteers could compute none of the texts.
            P2pfleetError: The model is no encoder or has no tokenizer, the input cannot be
                read, or no volunteer joined in time.
        """
        return self._run_task(Embed, texts, locals(), lambda rows: embeddings(rows, chunk))

    @_task_method
    def classify(
        self,
        model: str | os.PathLike[str],
        items: Items,
        *,
        column: str | None = None,
        top: int | None = None,
        max_tokens: int | None = None,
        labels: str | Sequence[str] | None = None,
        template: str | None = None,
        multi_label: bool = False,
        pair: str | None = None,
        chunk: bool = False,
        chunk_overlap: int | None = None,
        pages: str | int | None = None,
        fast_decode: bool = False,
        pixel_range: str | tuple[float, float] | None = None,
        window: float | None = None,
        overlap: float = 0,
        rate: int | None = None,
        track: int | None = None,
        min_score: float | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> list[Classification]:
        """Find the most probable labels of each text or picture.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: An ONNX file, a model folder, or ``"hf:org/name"``.
            items: Texts, or pictures as paths, PIL images or arrays ``[height, width, channels]``;
                a DataFrame or Arrow table; or the path of a table, a folder or a picture. Tuples
                of two texts are pairs. Recordings are given as for :meth:`transcribe`.
            column: A table's column of texts or picture paths. The default is the only plausible
                one.
            top: Number of labels per item. The default is one, or all that reach ``min_score``.
            max_tokens: Truncate texts to this many tokens instead of the model's limit.
            labels: Your own labels, with an entailment model for texts, or CLIP or SigLIP for
                pictures. For an adapter or for sound, the names of the model's classes; for sound
                also a file that has one per line.
            template: The sentence for each label. The default is ``"This example is {}."``, or
                ``"This is a photo of {}."``.
            multi_label: Score each of ``labels``, or each class of an adapter, independently.
            pair: A table's column of second texts, for a model that takes pairs.
            chunk: Give a result for each chunk of a long text instead of truncating it.
            chunk_overlap: The tokens that each chunk repeats of the one before.
            pages: The pages to read of each PDF file, as in ``"3-10"``.
            fast_decode: Decode large JPEG files at a reduced size, which changes results slightly.
            pixel_range: Black and white in pictures of over 8 bits, or ``"each"``.
            window: For sound, the seconds that the model hears at once; by default the model's.
            overlap: Seconds that consecutive windows share.
            rate: The sample rate that the model was trained at, if it states none.
            track: The sound track, from 1. The default mixes those that are like the first.
            min_score: For sound, the lowest score of a detection.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, to convert or check the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            One :class:`Classification` per item, in input order. An item that cannot be read or
            whose unit failed has an ``error``, and a :class:`JobWarning` is issued. For sound, one
            per detection.

        Raises:
            UnitFailed: Volunteers could compute none of the items.
            P2pfleetError: The model is no classifier or lacks its configuration, the input cannot
                be read, or no volunteer joined in time.
        """
        return self._run_task(Classify, items, locals(), lambda rows: classifications(rows, chunk))

    @_task_method
    def entities(
        self,
        model: str | os.PathLike[str],
        texts: Items,
        *,
        column: str | None = None,
        aggregation: str = "first",
        max_tokens: int | None = None,
        chunk_overlap: int | None = None,
        pages: str | int | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> list[Entities]:
        """Find the named entities in each text with a token classifier.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: An ONNX file, a model folder, or ``"hf:org/name"``.
            texts: Strings, a DataFrame or Arrow table, or the path of a table or of a folder of
                ``.txt`` or PDF files, whose pages each count as a text.
            column: A table's column of texts. The default is the only plausible one.
            aggregation: ``"first"`` labels whole words by their first token, and ``"simple"``
                labels each token.
            max_tokens: Read long texts in windows of this many tokens instead of the model's limit.
            chunk_overlap: The tokens that each window repeats of the one before. The default is a
                quarter of a window, at most 128.
            pages: The pages to read of each PDF file, as in ``"3-10"``.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, to convert or check the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            One :class:`Entities` per text, in input order. That of a text that is empty or whose
            unit failed has an ``error``, and a :class:`JobWarning` is issued.

        Raises:
            UnitFailed: Volunteers could compute none of the texts.
            P2pfleetError: The model is no token classifier, the input cannot be read, or no
                volunteer joined in time.
        """
        return self._run_task(FindEntities, texts, locals(), entities_by_text)

    @_task_method
    def transcribe(
        self,
        model: str | os.PathLike[str],
        recordings: Items,
        *,
        column: str | None = None,
        language: str | None = None,
        vocabulary: str | os.PathLike[str] | Sequence[str] | None = None,
        mel_bits: int = 8,
        translate: bool = False,
        subtitles: str | None = None,
        subtitles_dir: str | os.PathLike[str] = "subtitles",
        vad: bool = True,
        track: int | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> Transcript:
        """Write down the speech in each recording with Whisper.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: A model folder, or ``"hf:org/name"``.
            recordings: Paths of sound files or videos, a DataFrame or Arrow table, or the path of
                a table, a folder or a file.
            column: A table's column of paths. The default is the only plausible one.
            language: Its code or English name. The default detects it in each window.
            vocabulary: Names and terms that the model should spell as you do: a text, a list, or
                the path of a file with one on each line.
            mel_bits: The precision of the spectrograms that are sent, 8 or 16.
            translate: Write English, whatever the language.
            subtitles: ``"srt"`` or ``"vtt"``, to also write a file for each recording.
            subtitles_dir: The folder for those.
            vad: Send only what seems to be speech.
            track: The sound track, from 1. The default mixes those that are like the first.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, to convert the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            Each :class:`Segment`, in input order. A file that is damaged or has no speech gives
            one with an ``error``. The list's ``recordings`` say what was heard in each, and a
            :class:`JobWarning` names those that need a listen.

        Raises:
            UnitFailed: Volunteers could compute nothing.
            P2pfleetError: The model is not Whisper, no recording has speech, or no volunteer
                joined in time.
        """
        return self._run_task(
            Transcribe, recordings, locals(), lambda rows: segments(rows, subtitles, subtitles_dir)
        )

    @_task_method
    def rerank(
        self,
        model: str | os.PathLike[str],
        pairs: Items,
        *,
        query: str | None = None,
        passage: str | None = None,
        pages: str | int | None = None,
        max_tokens: int | None = None,
        prompt_name: str | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> Array:
        """Score each pair of a query and a passage with a cross-encoder.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: An ONNX file, a model folder, or ``"hf:org/name"``.
            pairs: Tuples ``(query, passage)``, a DataFrame or Arrow table, or the path of a table.
            query: A table's column of queries. For files and folders, the query itself.
            passage: A table's column of passages.
            pages: The pages to read of each PDF file, as in ``"3-10"``.
            max_tokens: Truncate pairs to this many tokens instead of the model's limit.
            prompt_name: The model's prompt to put before each query.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, to convert or check the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            A float32 array with one score per pair, in input order, as ``CrossEncoder.predict``
            gives it. A pair that has an empty text or whose unit failed has NaN, and a
            :class:`JobWarning` is issued.

        Raises:
            UnitFailed: Volunteers could compute none of the pairs.
            P2pfleetError: The model does not give one score per pair, the input cannot be read, or
                no volunteer joined in time.
        """
        return self._run_task(Rerank, pairs, locals(), lambda rows: numbers(rows, "score"))

    @_task_method
    def generate(
        self,
        model: str | os.PathLike[str],
        prompts: Items,
        *,
        column: str | None = None,
        max_tokens: int | None = None,
        temperature: float | None = None,
        top_p: float | None = None,
        seed: int = 0,
        system: str = "",
        raw: bool = False,
        stop: str | Sequence[str] = (),
        n: int | None = None,
        prompt: str | os.PathLike[str] | None = None,
        schema: Mapping[str, Any] | str | os.PathLike[str] | type | None = None,
        choices: Collection[Any] | os.PathLike[str] | None = None,
        think: bool | None = None,
        hint: bool = True,
        pictures: bool | None = None,
        longest_side: int | None = None,
        greys: int | None = None,
        rotate: int = 0,
        skip_blank: bool = True,
        pages: str | int | None = None,
        precision: Precision | None = None,
        gpu: bool = False,
        source_language: str | None = None,
        target_language: str | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        output: str | os.PathLike[str] | None = None,
        as_frame: bool = False,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> list[Completion]:
        """Answer each prompt with a language model.

        After an interruption, the same call computes only the missing rows.

        Args:
            model: A decoder with a key-value cache and its tokenizer: an ONNX file, a model folder,
                or ``"hf:org/name"``.
            prompts: Texts, or lists of messages with ``role`` and ``content``; a DataFrame or Arrow
                table; or the path of a table, an OpenAI batch file or a folder of text files.
                With ``prompt``, also PIL images, or the paths of pictures and PDF files.
            column: A table's column of prompts. The default is ``prompt``, ``messages`` or the only
                plausible one.
            max_tokens: The longest answer. The default is a batch request's own limit, or 256;
                4096 for a picture, 2048 with ``think``, and more for a schema with many fields.
            temperature: From 0 (greedy) to 10. The default is that of a batch file, or 0.
            top_p: Sample from the most probable tokens that together have this probability.
            seed: The seed for sampling.
            system: A system message for the prompts that have none.
            raw: Continue each text as it is, without the chat template.
            stop: End an answer before the first of these strings, which it does not include.
            n: Answers per prompt. The default is a batch request's own number, or 1.
            prompt: Makes each prompt from a table's columns or a dict's keys, as in
                ``"Rate {title}: {text}"``. A ``Path`` names its file.
            schema: The answers' JSON schema: a dict, a file or a pydantic class.
            choices: The possible answers: texts or numbers in a list or array, an Enum, or the
                ``Path`` of a file with one on each line.
            think: Switch thinking on, which gives ``reasoning``, or off.
            hint: Add the schema or choices to the prompts.
            pictures: Prepare the model for pictures, or with ``False`` take their paths as text.
            longest_side: Scale pictures down to so many pixels, which is faster.
            greys: Send pictures in so many shades of grey.
            rotate: Turn each picture clockwise by 90, 180 or 270 degrees.
            skip_blank: Mark blank pages, and do not show them to the model.
            pages: The pages to read of each PDF or TIFF file, as in ``"3-10"``.
            precision: Store the weights in fewer bits; the loss is reported.
            gpu: Also compute on this machine's GPU, through PyTorch and without a sandbox. This
                is experimental. Without a usable GPU, a :class:`JobWarning` says what is missing.
            source_language: The language of the texts for a multilingual translator, such as
                eng_Latn.
            target_language: The language into which it translates, such as deu_Latn.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            output: Also write the command's table to this file, with its evidence.
            as_frame: Return that table as a pandas DataFrame with the input's index.
            install_converter: Agree to install the converter, or PyTorch for ``gpu``.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the results' :class:`ErrorBound`, before they are returned.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            One :class:`Completion` per answer, in input order; the ``n`` answers to a prompt are
            consecutive. Each page of a file has its own, so match them by ``row`` and ``page``.
            If a prompt is empty or too long, or a unit failed, the answer has an ``error``, and a
            :class:`JobWarning` is issued.

        Raises:
            UnitFailed: Volunteers could answer none of the prompts.
            P2pfleetError: The model is no such decoder, the input cannot be read or has an option
                that is not supported, or no volunteer joined in time.
        """
        return self._run_task(
            Generate, prompts, locals(), lambda rows: completions(rows, schema, choices, n)
        )

    @_task_method
    def train(
        self,
        model: str | os.PathLike[str],
        rows: Items,
        *,
        output: str | os.PathLike[str] | None = None,
        column: str | None = None,
        label: str | None = None,
        number: bool = False,
        pooling: str | None = None,
        max_tokens: int | None = None,
        prefix: str = "",
        prompt_name: str | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        limit: int | None = None,
        install_converter: bool = False,
        progress: bool | None = None,
        on_bound: Callable[[ErrorBound], object] | None = None,
        **terms: Unpack[Terms],
    ) -> Trained:
        """Make a model for :meth:`classify` from labelled texts or pictures.

        Volunteers compute each row's vector, and this machine fits a linear head on those.
        With more labels, the same call computes only the new rows.

        Args:
            model: An encoder, as for :meth:`embed`.
            rows: A DataFrame, an Arrow table, a list of dicts or the path of a table; or a folder
                with a folder of files for each class. A row without a label is left out.
            output: The folder of the new model. It is required. The rows' vectors and their
                evidence are written beside it, to ``FOLDER-vectors.parquet``.
            column: A table's column of texts or pictures. The default is the only plausible one.
            label: Its column of labels.
            number: The labels are numbers to predict, and not classes.
            pooling: As for :meth:`embed`. The new model keeps it, and the options for texts.
            max_tokens: Truncate texts to this many tokens instead of the model's limit.
            prefix: Text to put before each text, such as ``"query: "`` for E5 models.
            prompt_name: The model's prompt to use instead.
            sheet: The sheet of an Excel workbook.
            header: A table's header line from 1, ``"1-2"`` or ``"none"``.
            limit: Compute only so many rows or files from the start, to try the task.
            install_converter: Agree to install the converter, to convert or check the model.
            progress: Show progress on standard error. The default does in terminals and notebooks.
            on_bound: Called once with the vectors' :class:`ErrorBound`.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            The model's folder, and its scores on held-out rows.

        Raises:
            UnitFailed: Volunteers could compute none of the rows.
            P2pfleetError: The labels are missing or all equal, the model is no encoder, the
                folder holds something else, or no volunteer joined in time.
        """
        return self._run_task(Train, rows, locals(), None)

    def _run_task(
        self, task: type[Task], items: Items, given: Mapping[str, Any], read: Reader[Result]
    ) -> Result:
        raise NotImplementedError


class TaskCall:
    """Sorts and checks the arguments that a method was ``given``, by their names."""

    def __init__(
        self, task: type[Task], items: Items, given: Mapping[str, Any], usual: Mapping[str, Any]
    ) -> None:
        options = inspect.signature(task).parameters
        self.task = task(**{name: given[name] for name in options if name in given})
        self.source = TaskSource(
            given["model"], items, given["sheet"], given["install_converter"],
            given.get("precision"), given["header"], given["limit"],
        )  # fmt: skip
        if given.get("subtitles"):
            check_writable(Path(given["subtitles_dir"]), folder=True)
        self.output: tuple[Path, str | None] | None = None
        own = self.task.results_file() if isinstance(self.task, TaskOptions) else None
        if (results := own or given["output"]) is not None:
            layout = given["sheet"], given["header"], given["limit"]
            to = task_destination(Path(results), items, given, *layout)
            self.output = to.path, to.form
        self.gpu = bool(given.get("gpu"))
        self.as_frame = bool(given.get("as_frame"))
        if self.as_frame and find_spec("pandas") is None:
            raise usage_error("as_frame=True needs pandas.", "Install it, or pass output= instead.")
        self.terms = merged(usual, checked_terms(given["terms"]))
        self.status, self._on_bound = Status(given["progress"]), given["on_bound"]

    @property
    def tries_voting(self) -> bool:
        """Whether a term means nothing without volunteers."""
        request = msgspec.structs.replace(request_from(self.terms), gpu=self.gpu)
        return wants_volunteers(request) or bool(
            request.privacy.volunteers or request.privacy.key_delegate
        )

    def report(self, bound: ErrorBound, concerns: Iterable[str]) -> None:
        """Give the caller the finished job's warnings and bound."""
        warn_caller(concerns)
        if self._on_bound is not None:
            self._on_bound(bound)


def asynchronous[**Arguments, Result](
    method: TaskMethod[Arguments, Result, Any],
) -> TaskMethod[Arguments, Coroutine[Any, Any, Result], Coroutine[Any, Any, Any]]:
    """Return ``method`` for a class whose ``_run_task`` is async."""

    @wraps(method)
    async def run(*args: Any, **kwargs: Any) -> Any:
        return await cast("Any", method)(*args, **kwargs)

    return cast("TaskMethod[Arguments, Any, Any]", run)
