"""Recordings as the input of a task.

``reader`` decodes them, and ``windows`` gives each window a row. ``waveforms`` feeds windows to a
classifier or an encoder, and ``detections`` makes columns of its outputs.
"""
