"""Decides which results are gaps. Everything here is pure.

Each kind of gap is a figure divided by what is acceptable, so a value above 1 is a gap, and the kinds share one order.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

# A tenfold job may need this many times its proportional share.
GROWTH_MAX = 1.5
# A user feels a longer delay.
DELAY_SECONDS_MAX = 0.1
# An item may cost this many times what it costs through the cheapest interface.
COST_RATIO_MAX = 3
# Smaller differences between two sizes are noise.
NOISE_SECONDS = 0.03
NOISE_MIB = 8


@dataclass(frozen=True)
class Sample:
    count: int
    seconds: float
    # This is the time of `pyramid dev` and of the CLI.
    cpu_seconds: float
    database_cpu_seconds: float
    client_cpu_seconds: float
    peak_mib: float
    # This is the part of the peak that was not resident before the job.
    added_mib: float
    database_peak_mib: float

    @property
    def cost_seconds(self) -> float:
        """Returns the product's CPU time, or the time that the client has waited for the product if that is longer."""
        return max(self.cpu_seconds + self.database_cpu_seconds, self.seconds - self.client_cpu_seconds)


@dataclass(frozen=True)
class Result:
    name: str
    work: str
    # The sizes are small, usual and large, or only small. A failed case has none.
    samples: list[Sample]
    error: str = ""

    @property
    def item_seconds(self) -> float | None:
        """Returns the cost of one more item, which leaves out the fixed cost."""
        if len(self.samples) < 3:
            return None
        small, _, large = self.samples
        return max(large.cost_seconds - small.cost_seconds, NOISE_SECONDS) / (large.count - small.count)


@dataclass(frozen=True, order=True)
class Gap:
    factor: float
    description: str


def growth(samples: Sequence[Sample], figure: Callable[[Sample], float], noise: float) -> float:
    """Returns 1 if the large job adds as much for each item as the usual job does, and 10 if the figure is quadratic."""
    small, usual, large = samples
    proportional = max(figure(usual) - figure(small), noise) * (large.count - small.count) / (usual.count - small.count)
    return (figure(large) - figure(small)) / proportional


def gaps_of(result: Result, results: Sequence[Result]) -> list[Gap]:
    """Returns a value for each kind that applies to the result, with the worst first."""
    delay = result.samples[0].seconds
    gaps = [Gap(delay / DELAY_SECONDS_MAX, f"delay of {delay:.2f} s")]
    if cost := result.item_seconds:
        time = growth(result.samples, lambda it: it.cost_seconds, NOISE_SECONDS)
        memory = growth(result.samples, lambda it: it.added_mib, NOISE_MIB)
        lowest, cheapest = min((it.item_seconds, it.name) for it in results if it.work == result.work and it.item_seconds)
        gaps += [Gap(time / GROWTH_MAX, f"time grows {time:.1f} times as fast as the job"),
                 Gap(memory / GROWTH_MAX, f"memory grows {memory:.1f} times as fast as the job"),
                 Gap(cost / lowest / COST_RATIO_MAX, f"{cost / lowest:.1f} times the cost of {cheapest.split('/')[1]}")]
    return sorted(gaps, reverse=True)


def rank(results: Sequence[Result]) -> list[tuple[Result, list[Gap]]]:
    """Returns the results that have not failed, with the worst gap first."""
    return sorted(((it, gaps_of(it, results)) for it in results if not it.error), key=lambda it: it[1], reverse=True)
