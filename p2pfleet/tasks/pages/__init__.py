"""The pages of PDF and TIFF files, as rows of any task's input.

``documents`` recognises such files, and ``split`` gives each page a row. ``reader`` loads a page as
pixels or text, with ``pdf`` and its child ``pdf_child``. ``media`` chooses how
a model for texts or pictures gets them.
"""
