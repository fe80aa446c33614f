"""Formats durations and sizes as etcdctl does. kvnode's own outputs use base/text/sizes.py."""


def duration(seconds: float) -> str:
    """Formats seconds as Go does: 4.136439ms, 1.5s, 2m3.5s."""
    nanoseconds = round(seconds * 1e9)
    for unit, size in (("ns", 1), ("µs", 1000), ("ms", 1_000_000)):
        if nanoseconds < size * 1000:
            return f"{_shorten(nanoseconds, size)}{unit}"
    minutes, rest = divmod(nanoseconds, 60_000_000_000)
    hours, minutes = divmod(minutes, 60)
    text = f"{_shorten(rest, 1_000_000_000)}s"
    if hours:
        return f"{hours}h{minutes}m{text}"
    return f"{minutes}m{text}" if minutes else text


def _shorten(nanoseconds: int, size: int) -> str:
    return f"{nanoseconds / size:.9f}".rstrip("0").rstrip(".")


def human_bytes(size: int) -> str:
    """Formats 20480 as 20 kB. Units are powers of 1000, and numbers below 10 get one decimal."""
    if size < 1000:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB", "EB")
    power = min((len(str(size)) - 1) // 3, len(units) - 1)
    number = int(size / 1000**power * 10 + 0.5) / 10  # rounds a half up, unlike `round`
    decimals = 1 if number < 10 else 0
    return f"{number:.{decimals}f} {units[power]}"
