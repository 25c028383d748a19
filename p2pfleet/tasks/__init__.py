"""Turn the user's rows and a published model into an ordinary job, and its outputs into columns.

``task`` defines the protocol, and each task is the module that is named after its kind. Tasks share
``sources`` (reading rows), ``text``, ``pictures`` and ``sound`` (encoding them), ``graph``
(extending the model) and ``builder`` (writing the job's files).
See docs/adding-a-task.md.
Importing this package or a task loads no optional dependency.
"""

from p2pfleet.tasks.builder import JobBuilder, PreparedTask
from p2pfleet.tasks.task import Task, prepare_task, register, task_class, task_results

__all__ = [
    "JobBuilder",
    "PreparedTask",
    "Task",
    "prepare_task",
    "register",
    "task_class",
    "task_results",
]
