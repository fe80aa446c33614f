"""Estimates the ratio of a target's figure to its baseline's, with a confidence interval.

The ratio is that of the figures over all rounds, so a stall in one round counts as it does in the
table. Its standard error comes from a bootstrap: the rounds are drawn again with replacement, and
the logarithm of the ratio is computed from each such resample. The interval is Student's, because
the bootstrap's own percentiles are far too narrow for a few rounds.

Rounds that alternated are paired: both targets met the same state of the machine, so they are
drawn together. Other rounds share their state with their neighbours instead, and are not
independent. They are drawn in a few batches of consecutive rounds, so that more rounds average out
the quick noise, but not a slow drift.
"""

from collections.abc import Sequence
from functools import cache
from math import exp, inf, log, pi, sqrt, tan
from typing import NamedTuple

import numpy as np

from kvnode.loadgen.results import Figures

RESAMPLES = 1000
BATCHES_MAX = 5
ROUNDS_MAX = 1000
"""A ratio that this many rounds would not tell from a bound counts as equal to it."""
_NEARLY_ZERO = 1e-9  # stands for a figure of 0, which has no logarithm


class Estimate(NamedTuple):
    """A ratio. `error` is the standard error of its logarithm, and infinite for a single round."""

    ratio: float
    error: float
    rounds: int
    paired: bool

    def interval(self, confidence: float) -> tuple[float, float]:
        """Returns the lowest and the highest ratio that the rounds agree with."""
        if self.error == inf:
            return 0, inf
        factor = exp(min(self._margin(self.rounds, confidence), -log(_NEARLY_ZERO)))
        return self.ratio / factor, self.ratio * factor

    def maybe_rounds_to_exclude(self, bound: float, confidence: float) -> int | None:
        """Returns how many rounds would move the interval off `bound`, if the ratio stayed."""
        distance = abs(log(self.ratio / bound))
        rounds = self.rounds
        while (rounds := rounds + 1 + rounds // 10) <= ROUNDS_MAX:
            if self._margin(rounds, confidence) < distance:
                return rounds
        return None

    def _margin(self, rounds: int, confidence: float) -> float:
        error = self.error * sqrt(self.rounds / rounds)
        return student_quantile(confidence, _batches(rounds, self.paired) - 1) * error


@cache
def student_quantile(confidence: float, degrees: int) -> float:
    """Returns the t for which Student's distribution has this probability between -t and t."""
    # With t = sqrt(degrees) * tan(angle), the density is proportional to a power of cos(angle).
    angles = np.linspace(0, pi / 2, 4001)
    areas = np.cumsum([0, *np.cos((angles[1:] + angles[:-1]) / 2) ** (degrees - 1)])
    return sqrt(degrees) * tan(np.interp(confidence * areas[-1], areas, angles))


def estimate(
    own: Sequence[Figures], baseline: Sequence[Figures], percentile: float | None, paired: bool
) -> Estimate:
    """Compares a percentile of the latency, or with None the throughput. Each item is a round.

    The same rounds always give the same estimate.
    """
    random = np.random.default_rng(0)
    own_weights = _resample(len(own), paired, random)
    baseline_weights = own_weights if paired else _resample(len(baseline), paired, random)
    ratios = _figure(own, own_weights, percentile) / _figure(baseline, baseline_weights, percentile)
    rounds = min(len(own), len(baseline))
    batches = _batches(rounds, paired)
    # Resamples vary less than new runs would, by the factor of Bessel's correction.
    error = np.log(ratios[1:]).std() * sqrt(batches / (batches - 1)) if batches > 1 else inf
    return Estimate(float(ratios[0]), float(error), rounds, paired)


def _batches(rounds: int, paired: bool) -> int:
    return rounds if paired else min(rounds, BATCHES_MAX)


def _resample(rounds: int, paired: bool, random: np.random.Generator) -> np.ndarray:
    """Returns how often each round (column) counts in each resample (row). Row 0 is the run."""
    batches = _batches(rounds, paired)
    drawn = random.multinomial(batches, [1 / batches] * batches, RESAMPLES)
    return np.vstack([np.ones(batches), drawn])[:, np.arange(rounds) * batches // rounds]


def _figure(rounds: Sequence[Figures], weights: np.ndarray, percentile: float | None) -> np.ndarray:
    """Returns the figure over all rounds, for each row of weights."""
    if percentile is None:
        seconds = np.array([figures.seconds for figures in rounds])
        requests = seconds * [figures.rate for figures in rounds]
        values = (weights @ requests) / (weights @ seconds)
    else:
        histograms = [figures.decoded() for figures in rounds]
        counts = np.array([histogram.counts for histogram in histograms])
        buckets = np.flatnonzero(counts.any(axis=0))
        first = histograms[0]
        latencies = np.array(
            [
                first.get_highest_equivalent_value(first.get_value_from_index(bucket))
                for bucket in buckets.tolist()
            ]
        )
        at_most = weights @ counts[:, buckets].cumsum(axis=1)
        ranks = np.floor(at_most[:, -1:] * percentile / 100 + 0.5)  # as HdrHistogram rounds them
        values = latencies[(at_most < np.maximum(ranks, 1)).sum(axis=1).clip(max=len(buckets) - 1)]
    return np.asarray(np.maximum(values, _NEARLY_ZERO))
