SOLE: int
COMMIT: int
APPLIED: int
APPLIER_HEARTBEAT: int
PROGRESS_SLOTS: int
TERM: int
GENERATION: int
CORRUPTION: int
WAITING: int
WRITE_WINDOW: int
APPLYING: int
AUTH_EPOCH: int
LEADER_ID: int
READING: int
WATCHING: int
HASHING: int
LISTENER_PROGRESS: int
WRITE_SHARES: int
GATEWAY_LIVENESS: int
LEASES: int
LEASES_RENEWED: int
LEASES_EXPIRED: int
QUARANTINE: int
QUARANTINE_PENDING: int
OTHERS: int
OTHERS_ASKED: int
OTHERS_ANSWER: int
STORED_MAX: int
DB_DISK_PRESSURE: int
WAL_DISK_PRESSURE: int
QUORUM_DISK_PRESSURE: int
CONSENSUS_LIVENESS: int

def gateway_slot(slot: int, gateway: int) -> int: ...

class SharedCounters:
    def __init__(self, path: str, create: bool = False) -> None: ...
    def get(self, slot: int) -> int: ...
    def set(self, slot: int, value: int) -> None: ...
    def set_bit(self, slot: int, bit: int, value: bool) -> None: ...
    def of_gateways(self, slot: int, gateways: int) -> list[int]: ...
    def reset_gateway(self, gateway: int) -> None: ...
