from tests.weights.conftest import store

__all__ = ["store"]
