"""Recognise a blank page, for which a model would invent a text that every check confirms."""

import numpy as np
from PIL import Image, ImageFilter

SIDE = 1024
"""A page is reduced to about this size, which averages its grain and keeps its strokes."""
MARGIN = 0.02
"""This share of each side often shows the scanner."""
PAPER_CHROMA = 64
"""Old paper is tinted. A picture of one strong colour is no page."""
LEAST_CONTRAST, GRAINS, LEAST_PIXELS = 3, 8, 12
"""A mark differs from its surroundings by so many levels of 255, and by so many times the median
difference. A page with so many marked pixels is not blank: one faint digit is enough."""


def is_blank(picture: Image.Image) -> bool:
    """Whether a grey or RGB picture is like paper without a mark."""
    colour = np.asarray(picture.resize((1, 1), Image.Resampling.BOX))
    if np.ptp(colour) > PAPER_CHROMA or min(picture.size) < 8:
        return False
    small = picture.reduce(-(-max(picture.size) // SIDE))
    around = small.filter(ImageFilter.BoxBlur(8))
    differences = np.abs(np.asarray(small, np.int16) - np.asarray(around))
    top, left = (int(side * MARGIN) for side in differences.shape[:2])
    inner = np.atleast_3d(differences[top : small.height - top, left : small.width - left]).max(2)
    least = max(LEAST_CONTRAST, GRAINS * min(float(np.median(inner)), 2.0))
    return int((inner > least).sum()) < LEAST_PIXELS
