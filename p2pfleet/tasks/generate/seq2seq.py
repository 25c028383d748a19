"""Prepare texts for an encoder-decoder model: its languages, first tokens, rules and limits."""

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any, NamedTuple

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.wire.generation import SourceText
from p2pfleet.models import ModelSource
from p2pfleet.tasks.model_config import interpreting, read_json
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.text.encoder import load_tokenizer

SOURCE_TOKENIZER = "source_tokenizer.json"
"""Marian cuts the source into pieces with a model of its own."""
APPLIED = (
    "forced_bos_token_id", "forced_eos_token_id", "max_length", "max_new_tokens", "min_length",
    "min_new_tokens", "no_repeat_ngram_size", "num_beams",
)  # fmt: skip
"""The generation settings that are applied or explained here, beside single bad words."""
_NLLB_CODE, _MARIAN_CODE = re.compile("([a-z]{3}_[A-Z][a-z]{3})"), re.compile(r">>(\w+)<<")


class Languages(NamedTuple):
    """The task's options of these names."""

    source_language: str | None = None
    target_language: str | None = None


NO_LANGUAGES = Languages()


def is_seq2seq(model: ModelSource) -> bool:
    """Whether ``model`` has an encoder and a decoder."""
    return bool(read_json(model, "config.json").get("is_encoder_decoder"))


class Seq2Seq:
    """The settings of ``model``, whose ``tokenizer`` numbers its tokens.

    Args:
        context: The most tokens of a source, and of the decoder's text.

    Attributes:
        start: The tokens with which the decoder starts.
        unknown: The number of texts so far with characters that the model has no token for.
    """

    def __init__(
        self,
        model: ModelSource,
        tokenizer: Any,
        context: int,
        languages: Languages,
        notes: list[str],
    ) -> None:
        self._name, self._context, self._tokenizer = model.name, context, tokenizer
        self.unknown, self._unknown = 0, tokenizer.token_to_id("<unk>")
        spec = read_json(model, SOURCE_TOKENIZER)
        self._cutter = load_tokenizer(model, spec, None) if spec else None
        added = tokenizer.get_added_tokens_decoder().items()
        pattern = _MARIAN_CODE if spec else _NLLB_CODE
        self._codes = {m[1]: n for n, one in added if (m := pattern.fullmatch(one.content))}
        source, target = (self._language(*each) for each in languages._asdict().items())
        # Marian names the target in the source. NLLB's tokenizer adds a default language.
        self._prefix = target if spec else []
        usual = {*tokenizer.encode("").ids} & {*self._codes.values()}
        self._swapped = dict(zip(usual, source, strict=False))
        stated = read_json(model, "generation_config.json") or read_json(model, "config.json")
        given = {name: value for name, value in stated.items() if value is not None}
        with interpreting(model, "generation_config.json"):
            forced = [given["forced_bos_token_id"]] if "forced_bos_token_id" in given else []
            first: Any = given.get("decoder_start_token_id", given.get("bos_token_id"))
            self.start = list(map(int, [first, *(forced if spec else target or forced)]))
            least = given.get("min_new_tokens", given.get("min_length", 0) - 1) + 1
            never = (one[0] for one in given.get("bad_words_ids", ()) if len(one) == 1)
            self._rules = tuple(map(int, (least, given.get("no_repeat_ngram_size", 0), *never)))
            most = given.get("max_new_tokens", given.get("max_length", 0) - 1) + 1
            self._most = int(most) - len(self.start) - ("forced_eos_token_id" in given)
            if (beams := given.get("num_beams", 1)) > 1:
                notes.append(
                    f"transformers searches {beams} beams for this model; p2pfleet takes the best "
                    "token at each step, so the answers differ"
                )

    def _language(self, name: str, given: str | None) -> list[int]:
        """Return the token for the option ``name``, if the model takes it."""
        if not self._codes or (self._cutter and name == "source_language"):
            refuse_languages(self._name, Languages(**{name: given}))
            return []
        if given in self._codes:
            return [self._codes[given]]
        known = sorted(self._codes)
        near = [one for one in known if given and one.startswith(given[:3].lower())]
        near = near or get_close_matches(given or "", known) or known[:: 1 + len(known) // 6]
        problem = f"has no language {given!r:.40} for" if given else "is multilingual, and needs"
        raise usage_error(
            f"{self._name} {problem} {option(name)}.",
            f"Give one of the {len(known)} codes on its model card, such as {', '.join(near[:6])}.",
        )

    def tokens(self, text: str, tokens: list[int]) -> list[int] | BadItem:
        """Return the source for ``text``, given the ``tokens`` of the model's tokenizer.json."""
        if not text.strip():
            return BadItem("the text is empty")
        if self._cutter is None:
            tokens = [self._swapped.get(one, one) for one in tokens]
        else:
            found = map(self._tokenizer.token_to_id, self._cutter.encode(text).tokens)
            tokens = [*self._prefix, *(self._unknown if one is None else one for one in found)]
        if len(tokens) > self._context:
            return BadItem(
                f"the text has {len(tokens):,} tokens, and the model reads {self._context:,}: "
                "split it into sentences or paragraphs, each in its own row"
            )
        self.unknown += self._unknown in tokens
        return tokens

    def source(self, tokens: list[int], has_format: bool) -> SourceText:
        """Return what a unit needs. The rules could leave a schema or choices no token."""
        return SourceText(tokens, (0, 0) if has_format else self._rules)

    def default_limit(self, tokens: Sequence[int], usual: int) -> int:
        """Return the model's own limit, or else one that allows for a whole translation."""
        most = self._most if self._most > 0 else max(usual, 2 * len(tokens))
        return min(most, self._context - len(self.start))


def refuse_languages(model: str, languages: Languages) -> None:
    """Raise :class:`P2pfleetError` if one of these options is given."""
    for name in (name for name, given in languages._asdict().items() if given is not None):
        raise usage_error(
            f"{model} takes no {option(name)}; that is for multilingual translators like NLLB.",
            "Leave it out. T5 and chat models are told their languages in the prompt.",
        )
