"""What a salvage tells the operator."""

from dataclasses import dataclass, field


@dataclass
class SalvageReport:
    """Each item is one line for the operator."""

    losses: list[str] = field(default_factory=list)
    """How the keys, leases, users and roles may differ from the member's latest state."""
    notes: list[str] = field(default_factory=list)
    """What else is left out, such as overwritten values."""
