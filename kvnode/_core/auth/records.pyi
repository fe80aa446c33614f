USER: bytes
ROLE: bytes
NUMBER: bytes
TOKEN: bytes
OLDEST: bytes
NEXT: bytes

def fields(message: bytes) -> list[tuple[int, int | bytes]]: ...
