"""All replicas of a run in one process, with the package's update rules and codecs, and time counted in steps.

As on real ranks, an exchange is posted before a step and applied after it.
Downpour's workers have equal speeds and push in random order, and a pull arrives one step after its request.
"""

from __future__ import annotations

import copy
import math
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.optim import Optimizer

from benchmarks.from_scratch.tasks import Task
from lightning_gossip.arguments import check_choice, check_integer, check_number
from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import codec_for
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.exchange.rounds.diloco import WARMUP as OUTER_WARMUP
from lightning_gossip.rules import orthogonal
from lightning_gossip.rules.mixing import ElasticMixing, mix
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.push_shares import PushShares
from lightning_gossip.rules.topologies import Schedule

METHODS = ("ddp", "local-sgd", "diloco", "gossip", "muon", "downpour", "downpour-sum")
MUON_LR = 5e-3
"""Muon's learning rate on tasks that use SGD. On the others, it shares that of AdamW."""

LR_WARMUP = 0.05
"""The fraction of a run in which the learning rate rises. It then follows a cosine to zero."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """The settings of a run, which identify its row in the results.

    Attributes:
        task: a key of ``TASKS``.
        method: one of ``METHODS``. A single node is ``"ddp"`` with ``nodes=1``. ``"muon"`` is LocalSGD with
            ``torch.optim.Muon`` as the optimizer of the hidden matrices. ``"downpour"`` has ``reduction="mean"``.
        nodes: the number of nodes.
        period: steps between two exchanges, or Downpour's ``n_push`` and ``n_pull``; not used by DDP.
        signs: the group size of sparse sign compression, for LocalSGD; 0 sends 4 bits per weight.
        lr: the learning rate, as a multiple of the task's.
        gain: η of the orthogonalization; 0 turns it off.
        warmup: steps over which the orthogonalization is blended in.
        interval: steps between two orthogonalizations.
        matrices: ``"all"`` are orthogonalized, or only the ``"hidden"`` ones, without the input and output layers.
        work: the number of batches, as a multiple of the task's.
        seed: of the initial weights, the order of the samples and the topology.
    """

    task: str
    method: str = "local-sgd"
    nodes: int = 4
    period: int = 16
    signs: int = 0
    lr: float = 1.0
    gain: float = 0.0
    warmup: int = orthogonal.WARMUP
    interval: int = orthogonal.INTERVAL
    matrices: str = "all"
    work: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        check_choice("method", self.method, METHODS)
        check_choice("matrices", self.matrices, ("all", "hidden"))
        check_integer("signs", self.signs, low=0, high=63 if self.method == "local-sgd" else 0)
        for name in ("nodes", "period", "interval"):
            check_integer(name, getattr(self, name), low=1)
        for name in ("lr", "gain", "warmup", "work", "seed"):
            check_number(name, getattr(self, name), low=0)

    @property
    def codec(self) -> Codec:
        """The codec of pseudo-gradients."""
        return SparseSign(self.signs) if self.signs else codec_for("int4")

    @property
    def outer_step(self) -> OuterStep:
        """The outer step: that of ``DiLoCoStrategy()``, or plain averaging."""
        return OuterStep(0.7, 0.9, OUTER_WARMUP) if self.method == "diloco" else OuterStep()


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the weight matrices except those of the embeddings, the first layer and the last layer."""
    layers = [layer for layer in model.modules() if isinstance(layer, nn.Linear | nn.Conv2d | nn.Embedding)]
    return [layer.weight for layer in layers[1:-1] if not isinstance(layer, nn.Embedding)]


def lr_schedule(step: int, steps: int) -> float:
    """Return the learning rate of a step, counted from 1, as a fraction of the peak."""
    return min(step / (LR_WARMUP * steps), 0.5 + 0.5 * math.cos(math.pi * (step - 1) / steps))


class Node:
    """A replica and its optimizers.

    Attributes:
        weights: all parameters in one vector, of which the model has views. Each starts a block of the codec.
        origin: ``weights`` minus the optimizers' updates since the last orthogonalization.
    """

    def __init__(self, model: nn.Module, task: Task, case: Case) -> None:
        self.model, self.task, self.case = model, task, case
        padded = [pad(p.detach().flatten(), (0, -p.numel() % case.codec.block_size)) for p in model.parameters()]
        self.weights = torch.cat(padded)
        self.origin = self.weights.clone()
        self._origins: dict[Tensor, Tensor] = {}
        self._damping: dict[tuple[Tensor, int], Tensor] = {}
        sizes = [len(values) for values in padded]
        for p, own, origin in zip(model.parameters(), self.weights.split(sizes), self.origin.split(sizes), strict=True):
            p.data = own[: p.numel()].view_as(p)
            self._origins[p] = origin[: p.numel()].view_as(p)
        # Muon accepts only two dimensions, so it gets flattened views of the convolutions
        self._muon_views = {p: p.detach().flatten(1) for p in hidden_matrices(model) if case.method == "muon"}
        others = [p for p in model.parameters() if p not in self._muon_views]
        self.optimizers: list[Optimizer] = [task.optimizer(others, lr=task.lr)]
        if self._muon_views:
            lr = task.lr if isinstance(self.optimizers[0], torch.optim.AdamW) else MUON_LR
            views = list(self._muon_views.values())
            self.optimizers.append(torch.optim.Muon(views, lr, weight_decay=0.01, adjust_lr_fn="match_rms_adamw"))

    def step(self, inputs: Tensor, labels: Tensor, lr_factor: float) -> float:
        """Train on a batch, and return its loss."""
        loss = self.task.loss(self.model, inputs, labels)
        loss.backward()
        if self.task.clip is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.task.clip, foreach=True)
        for p, view in self._muon_views.items():
            view.grad = p.grad.flatten(1)
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * lr_factor
            optimizer.step()
        self.model.zero_grad()
        return loss.item()

    @torch.no_grad()
    def orthogonalize(self, step: int) -> None:
        """Apply the rule to the updates since the last call."""
        chosen = self.model.parameters() if self.case.matrices == "all" else hidden_matrices(self.model)
        for p in filter(orthogonal.is_matrix, chosen):
            for index, block in enumerate(orthogonal.blocks(p.shape)):
                update = p[block] - self._origins[p][block]
                state = self._damping.setdefault((p, index), orthogonal.initial_damping(update))
                change = orthogonal.correction(update, self.case.gain, step, self.case.warmup)
                p[block].add_(orthogonal.damp(change, update, state))
        self.origin.copy_(self.weights)

    def move(self, change: Tensor) -> None:
        """Apply the result of an exchange, which does not count as an update."""
        self.weights += change
        self.origin += change


class Server:
    """Downpour's server, with what each worker has last pushed or pulled.

    Args:
        nodes: the workers.
        averages: whether it has ``reduction="mean"``.
    """

    def __init__(self, nodes: list[Node], averages: bool) -> None:
        self.nodes, self.weights = nodes, nodes[0].weights.clone()
        self._bases = [self.weights.clone() for _ in nodes]
        self._shares = PushShares(len(nodes)) if averages else None
        self._answers: dict[int, Tensor] = {}

    def push_and_pull(self) -> None:
        """Apply the update of each worker, and prepare its answer."""
        ranks = range(len(self.nodes))
        for rank in torch.randperm(len(ranks)).tolist():
            own = self.nodes[rank].weights
            self.weights.add_(own - self._bases[rank], alpha=self._shares.add(rank, ranks) if self._shares else 1)
            self._bases[rank], self._answers[rank] = own.clone(), self.weights.clone()

    def answer(self) -> None:
        """Let the workers apply their pending pulls."""
        while self._answers:
            rank, pulled = self._answers.popitem()
            self.nodes[rank].move(pulled - self._bases[rank])
            self._bases[rank] = pulled

    def finish(self, pushes: bool) -> None:
        """Give all workers the final weights; ``pushes`` says that they have trained since their last push."""
        self.answer()
        if pushes:
            self.push_and_pull()
        for node in self.nodes:
            node.weights.copy_(self.weights)


class Simulation:
    """The nodes of a run. DDP is one model that trains on the batches of all nodes.

    Attributes:
        bytes_sent: by one node. An all-reduce sends 2 (n − 1) / n times its payload.
    """

    def __init__(self, task: Task, case: Case, data_dir: Path | None = None) -> None:
        self.task, self.case = task, case
        self.train_set, self.held_out = task.data(data_dir)
        self.steps = max(1, round(task.batches * case.work / case.nodes))
        torch.manual_seed(case.seed)
        model = task.model()
        self.nodes = [Node(copy.deepcopy(model), task, case) for _ in range(1 if case.method == "ddp" else case.nodes)]
        needed, samples = self.steps * case.nodes * task.batch_size, len(self.train_set.labels)
        order = torch.cat([torch.randperm(samples) for _ in range(math.ceil(needed / samples))])
        self.batches = order[:needed].view(self.steps, len(self.nodes), -1)
        self.bytes_sent = self._rule_seconds = 0.0
        self._all_reduce_factor = 2 * (case.nodes - 1) / case.nodes
        self._gradient_bytes = sum(p.nbytes for p in model.parameters())
        self._global = self.nodes[0].weights.clone()
        self._velocity = None if case.outer_step.is_plain else torch.zeros_like(self._global)
        self._server = Server(self.nodes, case.method == "downpour") if case.method.startswith("downpour") else None

    def run(self) -> dict[str, float]:
        """Train, and return the results. A run that diverges stops early, with a loss of NaN."""
        began = time.process_time()
        is_finite = all(math.isfinite(self.step(step)) for step in range(1, self.steps + 1))
        if self._server is not None:
            self._server.finish(pushes=self.steps % self.case.period > 0)
        seconds = time.process_time() - began
        return {
            "steps": self.steps,
            "loss": self.consensus_loss() if is_finite else math.nan,
            "megabytes": self.bytes_sent / 1e6,
            "cpu_seconds": seconds,
            "rule_cpu_seconds": self._rule_seconds,
        }

    def lr_factor(self, step: int) -> float:
        """Return the learning rate of a step, counted from 1, as a multiple of the task's."""
        return self.case.lr * lr_schedule(step, self.steps)

    def step(self, step: int) -> float:
        """Make a step on all nodes, and return the sum of their losses."""
        if self._server is None:
            moves, loss = self._exchange(step), self._train(step)
        else:
            loss, moves = self._train(step), self._exchange(step)
        for node, move in moves.items():
            node.move(move)
        return loss

    def _train(self, step: int) -> float:
        batches = zip(self.nodes, self.batches[step - 1], strict=True)
        return sum(node.step(*self.train_set.part(samples), self.lr_factor(step)) for node, samples in batches)

    def _exchange(self, step: int) -> dict[Node, Tensor]:
        """Orthogonalize and exchange if that is due, and return the moves that the nodes still have to make."""
        if self.case.gain and step % self.case.interval == 0:
            began = time.process_time()
            for node in self.nodes:
                node.orthogonalize(step)
            self._rule_seconds += time.process_time() - began
        is_due = step % self.case.period == 0
        if self.case.method == "ddp":
            self.bytes_sent += self._all_reduce_factor * self._gradient_bytes
        elif self._server is not None:
            self._server.answer()
            if is_due:
                self._server.push_and_pull()
                self.bytes_sent += self._gradient_bytes
        elif is_due:
            return self._gossip(step) if self.case.method == "gossip" else self._round(step)
        return {}

    def _round(self, step: int) -> dict[Node, Tensor]:
        """Make the outer step with compressed pseudo-gradients, and return each node's move."""
        codec = self.case.codec
        sent = {node: codec.round_trip(self._global - node.weights) for node in self.nodes}
        mean, nbytes = sum(sent.values()) / len(sent), codec.payload_bytes(len(self._global))
        if codec.error_feedback:  # an all-gather; what was not sent stays in the replica
            self.bytes_sent += (len(sent) - 1) * nbytes
            self._global -= mean
            return {node: own - mean for node, own in sent.items()}
        self.bytes_sent += self._all_reduce_factor * nbytes
        self.case.outer_step.at(step).descend(None, self._global, self._velocity, codec.round_trip(mean))
        return {node: self._global - node.weights for node in self.nodes}

    def _gossip(self, step: int) -> dict[Node, Tensor]:
        """Return each node's move in elastic gossip between random pairs, with α = 0.5 and no compression."""
        choices = Schedule(period=self.case.period, seed=self.case.seed).choices(step, len(self.nodes))
        moves = {node: torch.zeros_like(node.weights) for node in self.nodes}
        rule = ElasticMixing(0.5)
        for rank, node in enumerate(self.nodes):
            if received := [self.nodes[other].weights for other in rule.transfers(choices, rank).receive_from]:
                mix([moves[node]], node.weights, received, rule.weight(len(received)))
                self.bytes_sent += self._gradient_bytes / len(self.nodes)
        return moves

    @torch.no_grad()
    def consensus_loss(self) -> float:
        """Return the held-out loss of the mean of the replicas."""
        states = [node.model.state_dict() for node in self.nodes]
        model = self.task.model()
        model.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})
        return self.task.held_out_loss(model, self.held_out)
