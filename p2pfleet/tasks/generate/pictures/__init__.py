"""Pictures and pages in the prompts of ``generate``.

``cells`` recognises pictures among a row's values. ``pages`` gives each page of a document a row,
with ``pdf`` and its child ``pdf_child``. ``sight`` loads a picture, asks ``blank`` whether it shows
anything, and cuts it as ``tiling`` says.
"""
