import pytest

from tests.seq2seq.models import unpack


@pytest.fixture(scope="session")
def models(tmp_path_factory):
    return unpack(tmp_path_factory.mktemp("seq2seq"))
