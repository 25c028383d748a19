"""Find out how a chat template lets its model think, and decide it for each prompt."""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.formats.table import add_note
from p2pfleet.tasks.text.chat_template import ChatTemplate, Conversation

SWITCHES = ("enable_thinking", "thinking")
"""The variable of Qwen3, SmolLM3 and GLM, and that of Granite, DeepSeek and Kimi."""
TAGS = (("<think>", "</think>"), ("[THINK]", "[/THINK]"), ("<|channel>thought", "<channel|>"))
"""What opens and closes the reasoning of most models, of Mistral's and of Gemma 4."""


class Thinking:
    """The thinking of the model ``name``. ``think`` is the task's option.

    The template is tried with its switch on and off, since its text does not show what it does.
    ``known`` has the tags that the vocabulary or the user's instructions contain.

    Attributes:
        tags: The texts around the model's reasoning.
        switch: The template has a switch.
        forced: The template opens the reasoning even when it is switched off.

    Raises:
        P2pfleetError: The model cannot do what ``think`` asks for.
    """

    def __init__(
        self,
        name: str,
        template: ChatTemplate | None,
        think: bool | None,
        warnings: list[str],
        known: Sequence[tuple[str, str]] = (),
    ) -> None:
        self._name, self._think, self._warnings = name, think, warnings
        source = "" if template is None else template.source
        known = [*(pair for pair in TAGS if pair[0] in source or pair[1] in source), *known]
        self.tags, self._has_tags = (known or TAGS)[0], bool(known)
        on = off = usual = ""
        if template is not None and "think" in source.lower():
            hello = [{"role": "user", "content": "Hi"}]
            probes = [Conversation(hello, switched(one)) for one in (True, False, None)]
            on, off, usual = map(str, template.render(probes))
        self.switch, self.forced = on != off, self.is_open(off)
        self._by_default = self.is_open(usual) or (self.switch and usual == on)
        if think and template is None:
            raise usage_error(
                f"{option('think', True)} needs a chat template, and these prompts get none.",
                "Leave it out.",
            )
        if think is False and self.forced:
            raise usage_error(
                f"{name} cannot stop thinking: its chat template always opens the reasoning.",
                f"Give {option('think', True)} for a column of reasoning, or use another model.",
            )

    def is_open(self, prompt: str) -> bool:
        """Whether the model is thinking at the end of ``prompt``."""
        return prompt.rstrip().endswith(self.tags[0])

    def may_reason(self, constrained: bool, by_request: bool) -> bool:
        """Whether answers may have reasoning. With ``by_request``, each prompt can ask for it."""
        if self._think is not None:
            return self._think
        return self.forced or (by_request and self.switch) or (self._by_default and not constrained)

    def decide(self, values: Mapping[str, Any], constrained: bool) -> bool | None:
        """Return whether a prompt asks for reasoning; ``None`` leaves it to the template.

        Args:
            values: The request's own variables for the template.
            constrained: Its answer has a schema or choices.
        """
        own = next((bool(values[name]) for name in SWITCHES if name in values), None)
        think = own if self._think is None else self._think
        if self._think and constrained and not self.switch and not self.forced:
            if not self._has_tags:  # the mask would wait for the closing tag until the limit
                raise usage_error(
                    f"{self._name} cannot think: it has no switch for thinking, and no "
                    f"{self.tags[1]} in its chat template or vocabulary.",
                    f"Leave out {option('think', True)}, or use a model such as Qwen3 or SmolLM3.",
                )
            self._warn(
                f"has no switch for thinking; a row fails unless the model writes {self.tags[1]}"
            )
            return True
        if think is not None and not self.switch and not self.forced:
            self._warn("has no switch for thinking, so the model thinks only if it does so anyway")
            return self._think
        if self.forced and not think and (constrained or think is False):
            self._warn("cannot stop the model from thinking; see the column 'reasoning'")
            return True
        if think is None and self._by_default and not constrained:
            return True
        return False if think is None and constrained else think

    def _warn(self, text: str) -> None:
        add_note(self._warnings, f"the chat template of {self._name} {text}.")


def switched(think: bool | None) -> dict[str, bool]:
    """Return the template's variables that turn thinking on or off."""
    return {} if think is None else dict.fromkeys(SWITCHES, think)
