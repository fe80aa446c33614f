"""Times, durations and revisions are told apart, and nothing is guessed."""

from datetime import UTC, datetime, timedelta

import pytest

from kvnode.base.text import times

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-05T12:00Z",
        "2027-01-05t12:00:00z",
        "2027-01-05T13:30+01:30",
        "2027-01-05T07-05",
        "20270105T120000Z",
        "2027-01-05 12:00:00 UTC",
        "2027-01-05 13:00:00 +0100",
        "2027-01-05T12:00:00,000000001Z",
        "2027-W01-2T12:00Z",
    ],
)
def test_spellings_of_one_time(text: str) -> None:
    assert times.parse_time(text) == times.parse_when(text) == NOON


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("15m", 900),
        ("2h", 7200),
        ("7d", 604800),
        ("1w1d", 691200),
        ("1h30m", 5400),
        ("1.5s", 1.5),
        ("250ms", 0.25),
        ("0s", 0),
    ],
)
def test_a_duration_means_that_long_ago(text: str, seconds: float) -> None:
    assert times.parse_period(text) == timedelta(seconds=seconds)
    before, then = datetime.now(UTC), times.parse_time(text)
    assert before <= then + timedelta(seconds=seconds) <= datetime.now(UTC)


@pytest.mark.parametrize("text", ["42", "2027", "20270105", "1799150400"])
def test_a_number_is_a_revision_and_never_a_time(text: str) -> None:
    assert times.parse_when(text) == int(text)
    for parse in (times.parse_time, times.parse_period):
        with pytest.raises(ValueError, match="such as 15m"):
            parse(text)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *(
            (text, "must be a revision, a time")
            for text in (
                "",
                "now",
                "yesterday",
                "12:00",
                "2 h",
                "-2h",
                "2h ago",
                "2H",
                "1M",
                "1y",
                "1h30",
                "1.5",
                "2h\n",
                "٢h",
                "05/01/2027",
                "2027-01-05T12.5Z",
                "2027-01-05+01:00",
                "2027-01-05T12:00 CET",
                "2027-01-05T12:00+01:99",
            )
        ),
        ("2027-01-05", "time zone, as in 2027-01-05T00:00Z"),
        ("2027-01-05 12:00", "time zone, as in 2027-01-05T12:00Z"),
        ("2027-02-30T12:00Z", "that exist"),
        ("0001-01-01T00:00+01:00", "that exist"),
        ("9999999d", "shorter"),
        ("9" * 400 + "d", "shorter"),
        ("9" * 19, "out of range"),
    ],
)
def test_other_forms_are_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        times.parse_when(text)


def test_python_values_are_not_guessed_either() -> None:
    with pytest.raises(ValueError, match="time zone"):
        times.as_time(NOON.replace(tzinfo=None))
    with pytest.raises(ValueError, match="negative"):
        times.as_time(timedelta(hours=-2))


def test_printed_times_read_back() -> None:
    time = times.from_ms(times.to_ms(NOON) + 1)
    assert times.format_time(time) == "2027-01-05 12:00:00.001 UTC"
    assert times.format_iso(time) == "2027-01-05T12:00:00.001Z"
    assert times.parse_time(times.format_iso(time)) == times.parse_time(times.format_time(time))
    assert times.parse_time(times.format_iso(time)) == time
    assert times.from_ms(1 << 62).year == 9999
