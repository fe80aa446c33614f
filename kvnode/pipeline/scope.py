"""Says which stored keys an export, a revert or a rollback concerns: a prefix, less its exclusions.

These commands read no source, but must leave alone what an import leaves alone. So they take the
patterns of an environment. Those stay relative to the environment's prefix, even if the command
works on a folder inside it.
"""

from collections.abc import Iterable

from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_folder
from kvnode.pipeline.errors import OptionError, SourceError
from kvnode.pipeline.keys import Exclusions, as_optional, as_patterns, printable
from kvnode.pipeline.prefix_counts import maybe_count, note_stored_matches, refuse_unmatched
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.environments import Environment, publications_here
from kvnode.pipeline.source.kinds import note_source_matches

State = tuple[Client | RecordedPast, When]
"""A store at a revision or a time, or at its newest revision for 0."""


class Scope:
    """The arguments that select keys. Errors: PipelineError if they contradict the environment.

    prefix: with a final slash.
    exclusions: all patterns, for that prefix.
    """

    def __init__(
        self, prefix: Data, exclude: Data | Iterable[Data], environment: Environment | None
    ) -> None:
        self._environment = environment
        self.prefix = environment.narrowed(prefix) if environment else as_folder(prefix)
        given = as_patterns(exclude)
        self._from_file = environment.options.own_exclude if environment else ()
        top = environment.prefix if environment else self.prefix
        self.exclusions = self._required = Exclusions(top, given + self._from_file)
        self._given = Exclusions(self.prefix, given if top != self.prefix else ())
        if top != self.prefix:
            # The caller's patterns also hold for the caller's prefix. Otherwise a pull request
            # could disarm them, by giving the environment a shorter prefix.
            patterns = [*map(as_optional, given), *self._required.relative_to(self.prefix)]
            self.exclusions = Exclusions(self.prefix, patterns)

    def check_cluster(self, *states: State) -> None:
        """Raises PipelineError if the environment is for another cluster."""
        if self._environment:
            for store, revision in states:
                self._environment.check_cluster(store, revision)

    def require_matches(self, *states: State) -> None:
        """Raises OptionError if a pattern matches no noted or stored key, and none of the source.

        Errors: also those of reading the store.
        """
        required = self._required
        for store, revision in states:
            note_stored_matches(required, store, revision)
            note_stored_matches(self._given, store, revision)
        for pattern in set(self._given.bare) - self._given.unmatched.keys():
            required.note_pattern(pattern)
        if required.unmatched and self._environment:
            _search_source(required, self._environment)
        refuse_unmatched(required, from_file=self._from_file)


def _search_source(patterns: Exclusions, environment: Environment) -> None:
    """A pattern that only holds back keys of the source matches nothing in the store."""
    try:
        note_source_matches(patterns, environment)
    except SourceError as error:
        pattern = printable(next(iter(patterns.unmatched)))
        raise OptionError(
            f"the pattern to exclude '{pattern}' matches no stored key, and the source can't be "
            f"searched for it; repair that, or check out an earlier version\n{error.problems[0]}"
        ) from None


def environments_of(
    prefix: bytes, store: Client | RecordedPast, allow_links: bool = False
) -> list[str]:
    """Returns the names of the current directory's environments that own keys under a prefix.

    Errors: SourceError, and the client's errors.
    """
    prefix, publications = as_folder(prefix), publications_here(allow_links)
    if isinstance(store, Client) and any(each.cluster_id for each in publications.values()):
        actual = store.store_identity().cluster_id
        # After a restore, no environment may have the ID. All their exclusions then hold.
        if any(each.cluster_id == actual for each in publications.values()):
            publications = {
                name: each
                for name, each in publications.items()
                if each.cluster_id in (None, actual)
            }
    prefixes = {name: as_folder(each.prefix) for name, each in publications.items()}
    # An outer environment excludes all of an inner one, so only the innermost counts.
    around = max(filter(prefix.startswith, prefixes.values()), key=len, default=None)
    return [name for name, own in prefixes.items() if own == around or own.startswith(prefix)]


def patterns_of(environment: Environment, prefix: bytes, *states: State) -> list[bytes]:
    """Returns an environment's exclusions for another prefix. Errors: as `require_matches`."""
    scope = Scope("", (), environment)
    if maybe_count(states[0][0], environment.prefix) != 0:  # or else it is not published here
        scope.require_matches(*states)
    return scope.exclusions.relative_to(as_folder(prefix))
