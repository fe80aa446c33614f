from kvnode.server.gateway.admission.memory_accounts import AccountHolder

class RequestWindows:
    def __init__(self, holder: AccountHolder) -> None: ...
