from kvnode._core.admission.memory_accounts import Holder

class RequestWindows:
    def __init__(self, holder: Holder) -> None: ...
