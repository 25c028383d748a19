"""Read how a model wants its pictures from ``preprocessor_config.json`` or timm's configuration."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import usage_error
from p2pfleet.jobs.tasks.model_config import interpreting, read_json

MAX_SIDE = 4096
CONVNEXT_WARPS_FROM = 384

Size = tuple[int, int]
"""Width and height."""

# Pillow's numbers for its filters, which transformers stores as they are.
_FILTERS = {"nearest": 0, "lanczos": 1, "bilinear": 2, "bicubic": 3, "box": 4, "hamming": 5}
# Families of image processors, by what they mean by a single number as the size.
_SQUARE = ("vit", "deit", "beit", "swin", "swinv2", "siglip", "segformer", "pvt")
_CONVNEXT = ("convnext", "convnextv2", "resnet", "regnet", "cvt")
_CROPPED = ("bit", "clip", "dinov2", "mobilenetv1", "mobilenetv2", "mobilevit", "poolformer")
_UNSUPPORTED = ("efficientnet", "levit", "perceiver", "imagegpt")


@dataclass(frozen=True, slots=True)
class PictureConfig:
    """The steps from a picture to a model's input.

    Attributes:
        resize: The size to scale to, or the length of the shorter side.
        crop: The size of the central part that is kept.
        resample: Pillow's number for the filter.
        scale: The factor that is applied to 8-bit values before ``mean`` and ``std``.
        mean: Subtracted from each channel.
        std: Divides each channel.
        bgr: The model takes the channels in reverse order.
        round_crop: Round the crop's offset to even, as torchvision does, instead of down.
    """

    resize: Size | int
    crop: Size
    resample: int
    scale: float
    mean: tuple[float, ...]
    std: tuple[float, ...]
    bgr: bool = False
    round_crop: bool = False

    def __post_init__(self) -> None:
        sides = (self.resize,) * 2 if isinstance(self.resize, int) else self.resize
        if not all(0 < c <= side <= MAX_SIDE for c, side in zip(self.crop, sides, strict=True)):
            raise ValueError(f"a crop of {self.crop} from the size {self.resize}")
        if self.resample not in _FILTERS.values() or not all(self.std):
            raise ValueError(f"resample {self.resample} with std {self.std}")


def read_picture_config(source: ModelSource, fixed: Size | None, notes: list[str]) -> PictureConfig:
    """Return the model's preprocessing. ``fixed`` is the size that the export fixed, if any.

    Raises:
        P2pfleetError: The model states none, or one that is not supported.
    """
    config, steps = read_json(source, "config.json"), read_json(source, "preprocessor_config.json")
    if "pretrained_cfg" in config and "size" not in steps:
        with interpreting(source, "pretrained_cfg in config.json"):
            return _timm(config["pretrained_cfg"], fixed)
    if not steps:
        raise usage_error(
            f"{source.name} does not say how to scale and normalise pictures.",
            "Put the model's preprocessor_config.json, or timm's config.json, beside the ONNX "
            "file; in transformers, processor.save_pretrained(folder) writes it.",
        )
    name = steps.get("image_processor_type") or steps.get("feature_extractor_type")
    name = str(name or config.get("model_type") or "vit")
    family = re.sub(r"(imageprocessor|featureextractor).*|[_-]", "", name.lower())
    if family in _UNSUPPORTED or steps.get("do_pad") or steps.get("do_resize") is False:
        raise usage_error(
            f"the preprocessing of {source.name} ({name:.80}) is not supported.",
            "Preprocess the pictures with transformers, and run the model with submit.",
        )
    if family not in (*_SQUARE, *_CONVNEXT, *_CROPPED):
        notes.append(
            f"the image processor {name:.80} is unknown; only its resizing, centre crop and "
            "normalisation are applied"
        )
    with interpreting(source, "preprocessor_config.json"):
        return _transformers({k: v for k, v in steps.items() if v is not None}, family)


def _transformers(steps: dict[str, Any], family: str) -> PictureConfig:
    resize = _size(steps["size"], square=family not in (*_CONVNEXT, *_CROPPED))
    crop = resize
    if steps.get("do_center_crop", "crop_size" in steps):
        crop = _size(steps.get("crop_size", resize), square=True)
    elif isinstance(resize, int) and family not in _CONVNEXT:
        raise ValueError("shortest_edge without a centre crop")
    if isinstance(resize, int):
        if family in _CONVNEXT and resize >= CONVNEXT_WARPS_FROM:
            resize = resize, resize
        elif family in _CONVNEXT or "crop_pct" in steps:
            resize = int(resize / steps.get("crop_pct", 0.875))
    normalize = steps.get("do_normalize", family != "mobilevit")
    return PictureConfig(
        resize,
        (crop, crop) if isinstance(crop, int) else crop,
        steps.get("resample", _FILTERS["bilinear"]),
        float(steps.get("rescale_factor", 1 / 255)) if steps.get("do_rescale", True) else 1.0,
        _numbers(steps.get("image_mean", 0.5) if normalize else 0),
        _numbers(steps.get("image_std", 0.5) if normalize else 1),
        bgr=bool(steps.get("do_flip_channel_order", family == "mobilevit")),
    )


def _timm(config: Any, fixed: Size | None) -> PictureConfig:
    _, height, width = config["input_size"]
    share = config.get("crop_pct") or 0.875
    if fixed is not None and fixed != (width, height):
        width, height = fixed
        if list(config.get("test_input_size") or ())[1:] == [height, width]:
            share = config.get("test_crop_pct") or share
    mode = config.get("crop_mode") or "center"
    if mode != "squash" and (mode != "center" or width != height):
        raise ValueError(f"crop_mode {mode} for {width} x {height} pixels is not supported")
    size = int(width / share), int(height / share)
    return PictureConfig(
        size if mode == "squash" else size[0],
        (int(width), int(height)),
        _FILTERS[config.get("interpolation", "bicubic")],
        1 / 255,
        _numbers(config["mean"]),
        _numbers(config["std"]),
        round_crop=True,
    )


def _size(value: Any, *, square: bool) -> Size | int:
    if isinstance(value, dict):
        if value.get("shortest_edge"):
            return int(value["shortest_edge"])
        return int(value["width"]), int(value["height"])
    if isinstance(value, list):
        return int(value[1]), int(value[0])
    if isinstance(value, tuple):
        return value[0], value[1]
    return (int(value), int(value)) if square else int(value)


def _numbers(value: Any) -> tuple[float, ...]:
    return tuple(map(float, value if isinstance(value, list) else [value]))
