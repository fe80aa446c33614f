"""Turns keys into environment variables.

Below the prefix /shop/, the key /shop/db/max-size becomes DB_MAX_SIZE. With `keep_names`, only its
slashes change, and it becomes db_max-size.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from fnmatch import translate
from string import punctuation

from kvnode.base.errors import CallerError
from kvnode.base.text.long_lists import first_lines
from kvnode.client.recipes.key_codec import Codec, Entry

PROTECTED = """
    PATH CDPATH HOME SHELL IFS ENV BASH* SHELLOPTS PS[0-4] PROMPT_COMMAND ZDOTDIR TMPDIR FPATH
    RANDOM SRANDOM SECONDS OPTIND HISTCMD MAILCHECK MAILPATH
    TERMINFO* TERMCAP TZDIR RESOLV_HOST_CONF KRB5* KUBECONFIG CATALINA_OPTS GUNICORN_CMD_ARGS
    EDITOR VISUAL PAGER BROWSER LESSOPEN LESSCLOSE XDG_* GIT_SSH* GIT_CONFIG* GIT_EXEC_PATH
    GIT_ASKPASS GIT_EXTERNAL_DIFF GIT_PROXY_COMMAND GIT_EDITOR GIT_PAGER SSH_ASKPASS
    LD_* DYLD_* GLIBC_TUNABLES MALLOC_* GCONV_PATH LOCPATH NLSPATH HOSTALIASES LOCALDOMAIN
    RES_OPTIONS OPENSSL_* SSL_CERT_FILE SSL_CERT_DIR SSLKEYLOGFILE *_CA_BUNDLE
    HTTP_PROXY HTTPS_PROXY ALL_PROXY PYTHON[!_]* PERL5* PERLLIB RUBYOPT RUBYLIB GEM_HOME GEM_PATH
    BUNDLE_GEMFILE NODE_OPTIONS NODE_PATH NODE_EXTRA_CA_CERTS NODE_TLS_REJECT_UNAUTHORIZED
    NPM_CONFIG_* JAVA_HOME JAVA_OPTS JAVA_TOOL_OPTIONS *JAVA_OPTIONS CLASSPATH LUA_INIT* LUA_*PATH*
    PHPRC PHP_INI_SCAN_DIR DOTNET_STARTUP_HOOKS CORECLR_* ERL_*FLAGS ERL_LIBS KVNODE_* ETCDCTL_*
""".split()  # noqa: SIM905
"""These choose the code that a program runs, or whom it trusts. Whoever may write a key must not
get the rights of the program that reads it. Bash evaluates what is assigned to RANDOM and the other
numbers in the second line, so even a quoted value can run a command."""
VARIABLE_BYTES_MAX = 128 << 10
"""Linux refuses to start a program with a longer NAME=VALUE, including its final NUL."""
_SPARE_BYTES = 4096
"""Room for the program's path, and for the interpreter of a script."""
_POINTER_BYTES = 8
_LIST_ITEM = re.compile(rb"/([0-9]{1,9})(?:/|\Z)|\[([0-9]{1,9})\]")  # hosts/0, or Spring's hosts[0]
_MIXED_CASE = rb"([A-Z]{2,}_[A-Z0-9_]*[a-z])"
_SEPARATORS = f" {punctuation}".encode()
_TO_UNDERSCORES = bytes.maketrans(_SEPARATORS, b"_" * len(_SEPARATORS))


def variable_name(name: bytes, keep_names: bool = False) -> bytes:
    """Returns the variable for a key's name below its prefix. It may not be a valid one."""
    name = name.lstrip(b"/")
    return name.replace(b"/", b"_") if keep_names else name.translate(_TO_UNDERSCORES).upper()


def name_change_warnings(prefixes: Collection[bytes], keys: Iterable[bytes]) -> list[str]:
    """Warns of the first key whose lower-case letters seem to matter.

    The key TF_VAR_region would become TF_VAR_REGION, which is another variable. Its capitals and
    underscores show that its author has already spelled it as a variable.
    """
    pattern = re.compile(b"(?:%s)%s" % (b"|".join(map(re.escape, prefixes)), _MIXED_CASE))
    if found := next(filter(None, map(pattern.match, keys)), None):
        name = found.string[found.start(1) :]
        return [f"{_show(name)} becomes {_show(variable_name(name))}; see --keep-names"]
    return []


def as_variables(
    prefix: bytes,
    pairs: Iterable[tuple[bytes, bytes]],
    allow: Iterable[str] = (),
    keep_names: bool = False,
) -> dict[bytes, bytes]:
    """Returns the variables for (key, value) pairs below `prefix`.

    allow: the protected variables that keys may set. A name may contain *.

    Errors: CallerError, which lists the keys that can't be variables, but never a value.
    """
    protected = _any_of(PROTECTED)
    allowed = _any_of([allow] if isinstance(allow, str) else allow)
    variables: dict[bytes, bytes] = {}
    keys: dict[bytes, bytes] = {}
    faults = []
    for key, value in pairs:
        if not value and key.endswith(b"/"):
            continue  # Consul marks a folder like this
        name = variable_name(key.removeprefix(prefix), keep_names)
        shown = name.decode("latin-1")
        # Programs also obey other spellings, such as http_proxy and npm_config_script-shell.
        standard = variable_name(name).decode("latin-1") if keep_names else shown
        if not (standard.isascii() and standard.isidentifier()):
            faults.append(f"{_show(key)}: a name must be ASCII, and must not start with a digit")
        elif keep_names and not re.fullmatch(rb"[\w.:-]+", name):
            faults.append(f"{_show(key)}: a kept name may have only letters, digits and _ . : -")
        elif name in keys:
            faults.append(f"{_show(keys[name])} and {_show(key)} would both set {shown}")
        elif protected.match(standard) and not (allowed.match(shown) or allowed.match(standard)):
            faults.append(f"{_show(key)} would set {shown}, which needs --allow {shown}")
        elif 0 in value:
            faults.append(f"{_show(key)}: a variable can't hold a NUL byte")
        keys[name] = key
        variables[name] = value
    if faults:
        raise CallerError("\n".join(["these keys can't be variables:", *first_lines(faults)]))
    return variables


def layered_variables(
    layers: Iterable[Codec],
    entries: Collection[Entry],
    allow: Collection[str],
    keep_names: bool = False,
) -> dict[bytes, bytes]:
    """Like `as_variables`, for several prefixes. A later one replaces the earlier ones' settings.

    A setting is a variable or a whole numbered list. Otherwise a shorter list would keep the last
    items of the one that it replaces.

    For example, /shared/ has hosts/0 and hosts/1, and the later /shop/ has only hosts/0. The result
    has the HOSTS_0 of /shop/, and no HOSTS_1.

    layers: the codec of each prefix.
    """
    variables: dict[bytes, bytes] = {}
    setting_of: dict[bytes, bytes] = {}
    for codec in layers:
        prefix = codec.prefix
        own = [codec.as_text(entry) for entry in entries if entry.key.startswith(prefix)]
        layer = as_variables(prefix, own, allow, keep_names)
        list_of = _lists_by_variable((key.removeprefix(prefix) for key, _ in own), keep_names)
        settings = {name: list_of.get(name, name) for name in layer}
        replaced = set(settings.values())
        kept = {name: variables[name] for name in variables if setting_of[name] not in replaced}
        variables = kept | layer
        setting_of |= settings
    return variables


def _lists_by_variable(names: Iterable[bytes], keep_names: bool) -> dict[bytes, bytes]:
    """Finds the folders whose entries are 0, 1 and so on: hosts/0/ip gives {HOSTS_0_IP: HOSTS}."""
    numbers: dict[bytes, set[int]] = defaultdict(set)
    folders = {}
    for name in names:
        if item := _LIST_ITEM.search(name):
            folder = variable_name(name[: item.start()], keep_names)
            folders[variable_name(name, keep_names)] = folder
            numbers[folder].add(int(item[1] or item[2]))
    # n different indexes end at n - 1 only if they start at 0 and have no gap. So ports/80 and
    # ports/443 are no list.
    lists = {folder for folder, indexes in numbers.items() if max(indexes) == len(indexes) - 1}
    return {name: folder for name, folder in folders.items() if folder in lists}


def check_size(command: list[str], variables: Mapping[bytes, bytes]) -> None:
    """Errors: CallerError if the system would refuse to start `command` with these variables."""
    sizes = {name: len(name) + len(value) + len(b"=\0") for name, value in variables.items()}
    strings = [*sizes.values(), *(len(os.fsencode(word)) + 1 for word in command)]
    total = sum(strings) + _POINTER_BYTES * len(strings) + _SPARE_BYTES
    largest = max(sizes, key=sizes.__getitem__, default=b"")
    if sizes.get(largest, 0) > VARIABLE_BYTES_MAX or total > os.sysconf("SC_ARG_MAX"):
        raise CallerError(
            f"the variables are too large for a program; the largest is {_show(largest)}, with "
            f"{len(variables.get(largest, b'')):,} bytes. `kvnode render` can write it to a file"
        )


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)) or "$")


def _show(key: bytes) -> str:
    return repr(key.decode(errors="replace"))
