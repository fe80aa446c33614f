from kvnode._core.admission.memory_accounts import AccountHolder

class RequestWindows:
    def __init__(self, holder: AccountHolder) -> None: ...
