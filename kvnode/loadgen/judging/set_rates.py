"""Says whether a target kept the rate that its workload has set.

The measured throughput of a short round can't tell. It is too high if a request of the warm-up ends
in the round, and too low if the first response takes longer than the warm-up. Both happen to a
store that has a high latency, but keeps up with the rate.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from kvnode.loadgen.results import ALL, Figures, Measurement, by_round
from kvnode.loadgen.workload import Workload

KEPT_PART_MIN = 0.99


def served_part(workload: Workload, measurements: Sequence[Measurement], operation: str) -> float:
    """Returns the successes as a part of the requests that were due, or 1 if none was due.

    The operations of the mix share one schedule, so they count together.
    """
    rates = workload.set_rates
    mix = [name for name in rates if not workload.operations[name].own_rate]
    schedules = [mix, *([name] for name in rates if name not in mix)]
    schedules = [names for names in schedules if operation in (ALL, *names)]
    served = due = 0.0
    for measurement in measurements:
        total = measurement.operations[ALL]
        first_response = max(total.latency(0) - workload.warm_up, 0) if total.count else 0
        for names in schedules:
            parts = [figures for name, figures in measurement.operations.items() if name in names]
            served += sum(figures.rate for figures in parts) * total.seconds
            rate = sum(rates[name] for name in names)
            fraction = rate * (workload.duration or total.seconds) % 1  # it is no whole request
            due += max(rate * (total.seconds - first_response) - fraction, 0)
    return served / due if due else 1


def comparable_rounds(
    workload: Workload, measurements: Sequence[Measurement], operation: str
) -> list[Figures]:
    """Returns an operation's rounds. Under a set rate, their `rate` is the part that was served."""
    rounds = by_round(measurements, operation)
    rates = workload.set_rates
    rate = sum(rates.values()) if operation == ALL else rates.get(operation)
    # A rate counts whole lists, but the results count their pages.
    if not rate or any(each.kind == "list" and each.limit for each in workload.operations.values()):
        return rounds
    has_kept = served_part(workload, measurements, operation) >= KEPT_PART_MIN
    return [replace(figures, rate=1 if has_kept else figures.rate / rate) for figures in rounds]
