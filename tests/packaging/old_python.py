"""A Python that releases up to 0.6.0 accept and this one does not, such as Debian 12's."""

import pytest

from p2pfleet.installation.tools import succeeds

_PATHS = (f"/usr/bin/python3.{minor}" for minor in (13, 12, 11))
PYTHON = next((one for one in _PATHS if succeeds(one, "-c", "import ensurepip")), "")

wanted = pytest.mark.skipif(not PYTHON, reason="wants a Python 3.11 to 3.13 with venv in /usr/bin")
