"""The habits and their sizes. tests/peers/crowd plays them."""

from __future__ import annotations

from typing import NamedTuple


class Habit(NamedTuple):
    """What a crowd does. `size` is the reported N of the description."""

    size: int
    description: str
    races: tuple[str, ...] = ()
    """Errors that etcd also has now and then, although a single run may show none."""


HABITS = {
    "one_password": Habit(500, "N clients with one password each watch a key"),
    "own_passwords": Habit(40, "N users each watch a key"),
    "connections": Habit(1000, "N connections each list 1 MB, and then watch"),
    "keep_alive_once": Habit(600, "N KeepAliveOnce a second share a connection"),
    "gets": Habit(5000, "N small gets at once share a connection"),
    "old_watches": Habit(100_000, "ten watches a second start before N changes"),
    "stm": Habit(
        100, "N STM transactions use three endpoints", races=("future revision", "misses the put")
    ),
}
