"""Install p2pfleet, keep its versions side by side, and remove it.

``install.py`` runs this package before any dependency exists, and an old Python must be able to
fetch a newer one. So it imports only the standard library of Python 3.8. The steps that talk to
nodes are in ``upgrade``.
"""
