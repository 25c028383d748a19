"""Keep the import paths working that the docs, examples and protocol scripts of releases used.

An import hook serves each old path as a small module that forwards to its new location, so nothing
is imported until a program asks for it.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_INSIDE = (
    "admission", "generation", "generation.layout", "generation.loop", "generation.masks",
    "generation.names", "generation.sampling", "model", "onnx_writer", "units",
)  # fmt: skip
MOVED = {
    "p2pfleet.adapters.inputs": "p2pfleet.tables.inputs",
    "p2pfleet.adapters.inputs.outputs": "p2pfleet.tables.outputs.unit_file",
    "p2pfleet.adapters.inputs.reading": "p2pfleet.tables.inputs.reading",
    "p2pfleet.adapters.inputs.safetensors_file": "p2pfleet.tables.inputs.safetensors_file",
    "p2pfleet.adapters.outputs": "p2pfleet.tables.outputs",
    "p2pfleet.adapters.outputs.unit_file": "p2pfleet.tables.outputs.unit_file",
    "p2pfleet.adapters.sandbox": "p2pfleet.sandbox",
    "p2pfleet.adapters.sandbox.inside": "p2pfleet.sandbox.inside",
    **{
        f"p2pfleet.adapters.sandbox.inside.{name}": f"p2pfleet.sandbox.inside.{name}"
        for name in _INSIDE
    },
    "p2pfleet.core.machines": "p2pfleet.core.state",
    "p2pfleet.core.machines.frames": "p2pfleet.core.state.job.frames",
    "p2pfleet.interruptions": "p2pfleet.node.signals",
    "p2pfleet.jobs.submit": "p2pfleet.publisher.submit",
    "p2pfleet.jobs.submit.local_model": "p2pfleet.models.local_model",
    "p2pfleet.local_network": "p2pfleet.local.cluster",
    "p2pfleet.publishing": "p2pfleet.publisher.submit",
    "p2pfleet.publishing.own_model": "p2pfleet.models.local_model",
    "p2pfleet.runtime.private_jobs": "p2pfleet.runtime.crypto.private_jobs",
    "p2pfleet.runtime.signing": "p2pfleet.runtime.crypto.signing",
    "p2pfleet.testnet.cluster": "p2pfleet.local.cluster",
    # Results that users have pickled name the module of their class.
    "p2pfleet.api.generation": "p2pfleet.api.completions",
    "p2pfleet.jobs.results": "p2pfleet.evidence",
    "p2pfleet.jobs.results.error_bound": "p2pfleet.evidence.error_bound",
    "p2pfleet.jobs.tasks": "p2pfleet.tasks",
    "p2pfleet.jobs.tasks.sound": "p2pfleet.tasks.sound",
    "p2pfleet.jobs.tasks.sound.recordings": "p2pfleet.tasks.sound.recordings",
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
