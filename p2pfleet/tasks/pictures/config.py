"""Read how a model wants its pictures from ``preprocessor_config.json`` or timm's configuration."""

import re
from dataclasses import dataclass
from typing import Any

from p2pfleet.core.errors import usage_error
from p2pfleet.models import ModelSource
from p2pfleet.tasks.model_config import interpreting, read_json

MAX_SIDE = 4096
CONVNEXT_WARPS_FROM = 384

Size = tuple[int, int]
"""Width and height."""

# Pillow's numbers for its filters, which transformers stores as they are.
_FILTERS = {"nearest": 0, "lanczos": 1, "bilinear": 2, "bicubic": 3, "box": 4, "hamming": 5}
_IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
_CLIP = {
    "image_mean": [0.48145466, 0.4578275, 0.40821073],
    "image_std": [0.26862954, 0.26130258, 0.27577711],
}
_CROPPED = {"default_to_square": False, "do_center_crop": True}
_DEFAULTS = {
    "size": 224, "default_to_square": True, "do_center_crop": False, "crop_size": 224,
    "resample": 3, "do_rescale": True, "rescale_factor": 1 / 255, "do_normalize": True,
    "image_mean": 0.5, "image_std": 0.5,
}  # fmt: skip
PROCESSORS: dict[str, dict[str, Any]] = {
    "beit": {},
    "bit": _CROPPED | _CLIP,
    "clip": _CROPPED | _CLIP,
    "convnext": {"default_to_square": False, "size": 384, "crop_pct": 0.875},
    "deit": {"size": 256, "do_center_crop": True},
    "mobilenetv1": _CROPPED | {"size": 256, "resample": 2},
    "mobilenetv2": _CROPPED | {"size": 256, "resample": 2},
    "mobilevit": _CROPPED
    | {"crop_size": 256, "do_normalize": False, "do_flip_channel_order": True},
    "poolformer": _CROPPED | _IMAGENET | {"crop_pct": 0.9},
    "pvt": _IMAGENET,
    "segformer": _IMAGENET | {"size": 512, "resample": 2},
    "siglip": {},
    "vit": {"resample": 2},
}
"""The image processors of transformers, with their defaults where those are not ``_DEFAULTS``."""
_PROCESSOR_OF = {
    **dict.fromkeys(("convnextv2", "cvt", "regnet", "resnet"), "convnext"),
    **dict.fromkeys(("dinov2", "focalnet", "hiera"), "bit"),
    **dict.fromkeys(("swiftformer", "swin", "swinv2", "vitmae", "vitmsn"), "vit"),
}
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


def read_picture_config(
    source: ModelSource, fixed: Size | None, assumptions: list[str]
) -> PictureConfig:
    """Return the model's preprocessing. ``fixed`` is the size that the export fixed, if any.

    Raises:
        P2pfleetError: The model states none, or one that is not supported.
    """
    config = read_json(source, "config.json")
    steps = read_json(source, "processor_config.json").get("image_processor")
    steps = steps or read_json(source, "preprocessor_config.json")
    # Older repositories and Optimum's exports have timm's settings at the top level.
    if ("pretrained_cfg" in config or "input_size" in config) and "size" not in steps:
        with interpreting(source, "timm's configuration in config.json"):
            return _timm(config.get("pretrained_cfg") or config, fixed)
    if not steps:
        raise usage_error(
            f"{source.name} does not say how to scale and normalise pictures.",
            "Put the model's preprocessor_config.json, or timm's config.json, beside the ONNX "
            "file; in transformers, processor.save_pretrained(folder) writes it.",
        )
    with interpreting(source, "preprocessor_config.json"):
        name = steps.get("image_processor_type") or steps.get("feature_extractor_type")
        name = str(name or config.get("model_type") or "none is named")
        family = re.sub(r"(imageprocessor|featureextractor).*|[_-]", "", name.lower())
        family = _PROCESSOR_OF.get(family, family)
        steps = {field: value for field, value in steps.items() if value is not None}
        size = steps["size"] if isinstance(steps.get("size"), dict) else {}
        for what, is_set in {
            f"the image processor {name:.80}": family in _UNSUPPORTED,
            "do_pad": steps.get("do_pad"),
            "do_resize: false": steps.get("do_resize") is False,
            "size.longest_edge": size.get("longest_edge"),
            "size.max_height": size.get("max_height"),
        }.items():
            if is_set:
                raise usage_error(
                    f"the preprocessing of {source.name} ({what}) is not supported.",
                    "Preprocess the pictures with transformers, and run the model with submit.",
                )
        if family in PROCESSORS:
            return _transformers(_DEFAULTS | PROCESSORS[family] | steps, family)
        assumptions.append(
            f"the image processor of {source.name} is unknown ({name:.80}); assuming that it only "
            "resizes, crops the centre and normalises, with ViT's values for what is not stated. "
            "If it does more, preprocess the pictures with transformers and use submit."
        )
        assumed = _DEFAULTS | PROCESSORS["vit"] | {"do_center_crop": "crop_size" in steps}
        return _transformers(assumed | {"size": steps["size"]} | steps, family)


def _transformers(steps: dict[str, Any], family: str) -> PictureConfig:
    resize = crop = _size(steps["size"], square=steps["default_to_square"])
    if steps["do_center_crop"]:
        crop = _size(steps["crop_size"], square=True)
    elif isinstance(resize, int) and family != "convnext":
        raise ValueError("shortest_edge without a centre crop")
    if family == "poolformer" and not isinstance(resize, int):
        if resize[0] != resize[1]:
            raise ValueError("crop_pct for a size that is not square")
        resize = resize[0]
    if isinstance(resize, int) and family == "convnext" and resize >= CONVNEXT_WARPS_FROM:
        resize = resize, resize
    # The other known processors ignore this field.
    elif isinstance(resize, int) and "crop_pct" in PROCESSORS.get(family, steps):
        resize = int(resize / steps["crop_pct"])
    return PictureConfig(
        resize,
        (crop, crop) if isinstance(crop, int) else crop,
        steps["resample"],
        float(steps["rescale_factor"]) if steps["do_rescale"] else 1.0,
        _numbers(steps["image_mean"] if steps["do_normalize"] else 0),
        _numbers(steps["image_std"] if steps["do_normalize"] else 1),
        bgr=bool(steps.get("do_flip_channel_order")),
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
        _FILTERS[config.get("interpolation") or "bicubic"],
        1 / 255,
        _numbers(config.get("mean") or _IMAGENET["image_mean"]),
        _numbers(config.get("std") or _IMAGENET["image_std"]),
        round_crop=True,
    )


def _size(value: Any, *, square: bool) -> Size | int:
    if isinstance(value, dict):
        if value.get("shortest_edge"):
            return int(value["shortest_edge"])
        return int(value["width"]), int(value["height"])
    if isinstance(value, list):
        return int(value[1]), int(value[0])
    return (int(value), int(value)) if square else int(value)


def _numbers(value: Any) -> tuple[float, ...]:
    return tuple(map(float, value if isinstance(value, list) else [value]))
