"""Pictures and pages in the prompts of ``generate``.

``cells`` recognises pictures among a row's values. ``sight`` loads a picture, asks ``blank``
whether it shows anything, and cuts it as ``tiling`` says.
"""
