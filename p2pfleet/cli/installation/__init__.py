"""The commands ``upgrade`` and ``uninstall``, and the installer's steps that talk to nodes."""
