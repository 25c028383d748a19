"""Ask transformers how a model wants its pictures, and what it computes for some.

``decoder_exporter.py`` imports this module in the converter's environment.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import transformers
from PIL import Image

if TYPE_CHECKING:
    from p2pfleet.convert import exporter
else:
    import exporter

SETTINGS_FILE = "pictures.json"
QUESTION = "What is shown?"
PROBE_TILES = 2
"""The longer side of a probe, in tiles. A whole page would take a minute in each library."""


class PictureProcessor:
    """The processor of the model in ``source``, with the image processor that is built on Pillow.

    Attributes:
        images: That image processor.
        settings: The content of ``SETTINGS_FILE``, which ``tasks/generate/pictures`` reads.
    """

    def __init__(self, source: Path, config: Any, tokenizer: Any) -> None:
        if not tokenizer.chat_template:
            raise exporter.Refusal("it has no chat template, which says where a picture goes")
        self._processor = transformers.AutoProcessor.from_pretrained(source)
        self._processor.chat_template = tokenizer.chat_template
        images = transformers.AutoImageProcessor.from_pretrained(source, backend="pil")
        self.images = self._processor.image_processor = images
        self.settings = {"token": self._processor.image_token, "resample": int(images.resample)}
        if config.model_type == "qwen3_5":
            area = images.size["shortest_edge"], images.size["longest_edge"]
            self.settings |= {"step": images.patch_size * images.merge_size, "area": area}
            return
        self.settings |= {
            "side": images.max_image_size["longest_edge"],
            "longest": images.size["longest_edge"],
            "splits": images.do_image_splitting,
            "tokens": self._processor.image_seq_len,
        }

    def options(self) -> dict[str, int]:
        """Return the options with which ``generate`` reads the probes as :meth:`inputs` does."""
        side = self.settings.get("side")
        return {"longest_side": min(PROBE_TILES * side, self.settings["longest"])} if side else {}

    def inputs(self, path: str) -> Mapping[str, Any]:
        """Return the model's inputs for a question about the picture at ``path``."""
        chat = [
            {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}
        ]
        text = self._processor.apply_chat_template(chat, add_generation_prompt=True)
        longest = self.options().get("longest_side")
        sizes = {"size": {"longest_edge": longest}} if longest else {}
        given = {"text": text, "images": [Image.open(path)], "add_special_tokens": False}
        return dict(self._processor(**given, **sizes, return_tensors="pt"))
