"""Round-based gradient training, independent of where the gradients are computed.

``rounds`` runs the loop: it shards the data (``order``), builds the model (``train_step``,
``totals``), combines the gradients, applies them (``optimizers``) and saves a ``checkpoint``.
"""

from p2pfleet.training.optimizers import ADAM, SGD, Adam, Optimizer
from p2pfleet.training.rounds import Fitted, Plan, Round, fit
from p2pfleet.training.train_step import Step

__all__ = ["ADAM", "SGD", "Adam", "Fitted", "Optimizer", "Plan", "Round", "Step", "fit"]
