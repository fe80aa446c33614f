"""Writes sizes for people, in the same binary units as the flags and the limits.

The console's `size` in static/parts.js gives the same texts. Only the outputs that etcdctl also has
use its decimal units (cli/output/units.py).
"""

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def format_size(size_bytes: float) -> str:
    """Formats 1536 as "1.5 KiB", and 20480 as "20 KiB". Numbers from 100 on have no decimal."""
    power = 0
    while size_bytes / 1024**power >= 1023.5 and power < len(_UNITS) - 1:
        power += 1
    number = size_bytes / 1024**power
    steps = 10 if power and number < 100 else 1
    rounded = int(number * steps + 0.5) / steps  # rounds a half up, unlike `round`
    return f"{rounded:.1f}".removesuffix(".0") + f" {_UNITS[power]}"
