MISSING_EVENTS: str

class Model:
    def __init__(self, size: int) -> None: ...
