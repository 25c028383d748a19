"""Decode each format to its real end, and say where sound is lost.

libsndfile trusts headers, and stops at damage or skips it without an error. So ``pcm``, ``flac``,
``ogg`` and ``mpeg`` find the intact parts of a file, and give it each part as a file of its own.
All other formats need ``ffmpeg``.
"""
