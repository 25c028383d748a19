"""Keep the import paths working that the docs, examples and protocol scripts of 0.1.0 used.

An import hook serves each old path as a small module that forwards to its new location, so nothing
is imported until a program asks for it.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "p2pfleet.adapters.inputs.outputs": "p2pfleet.adapters.outputs.unit_file",
    "p2pfleet.core.machines": "p2pfleet.core.state",
    "p2pfleet.core.machines.frames": "p2pfleet.core.state.job.frames",
    "p2pfleet.interruptions": "p2pfleet.node.signals",
    "p2pfleet.local_network": "p2pfleet.testnet.cluster",
    "p2pfleet.publishing": "p2pfleet.jobs.submit",
    "p2pfleet.publishing.own_model": "p2pfleet.jobs.submit.local_model",
    "p2pfleet.runtime.private_jobs": "p2pfleet.runtime.crypto.private_jobs",
    "p2pfleet.runtime.signing": "p2pfleet.runtime.crypto.signing",
}
RENAMED = {"JobLock": "JobCipher", "OwnModel": "LocalModel", "UnitLock": "UnitCipher"}


class OldPaths:
    """Finder and loader of the modules in ``MOVED``."""

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        if name not in MOVED:
            return None
        # An empty search path: an old package must not load a second copy of a new module.
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        names = vars(import_module(MOVED[module.__name__]))
        vars(module).update({name: names[name] for name in names if not name.startswith("_")})
        vars(module).update({old: names[new] for old, new in RENAMED.items() if new in names})


def install() -> None:
    """Add the hook first, so that a stale ``__pycache__`` folder cannot shadow an old package."""
    sys.meta_path.insert(0, OldPaths())
