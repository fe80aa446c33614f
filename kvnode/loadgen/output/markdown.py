"""Summarizes a run in GitHub's Markdown, for a pull request's comment or a job's summary.

Names and error messages come from users and servers. They appear only in code spans, because
a backslash would not keep GitHub from turning @name into a mention, or a URL into a link.
"""

import re

from kvnode.loadgen.judging.verdicts import Assessment, Verdict
from kvnode.loadgen.output import summary
from kvnode.loadgen.output.summary import TextTable

COMMENT_CHARACTERS = 60_000
"""GitHub refuses a comment of more than 65,536 characters."""
_MARKS = {
    Verdict.PASSED: "✅",
    Verdict.INCONCLUSIVE: "❔",
    Verdict.REGRESSED: "❌",
    Verdict.FAILED: "❌",
}


def render(assessment: Assessment) -> str:
    """Returns the verdict, the headlines and the checks. The tables and notes are folded."""
    run, verdict = assessment.run, assessment.verdict
    lines = map(_code, summary.result_lines(assessment))
    blocks = [
        f"### {_MARKS[verdict]} kvnode bench: {verdict}" if verdict else "### kvnode bench",
        _shortened("\n\n".join(lines), COMMENT_CHARACTERS // 2),  # the checks need room too
        "\n".join(f"- **{check.verdict}** {_code(str(check))}" for check in assessment.checks),
        "\n".join(f"- ⚠️ {_code(text)}" for text in summary.uncovered_regressions(assessment)),
        *(_code(str(unpaired)) for unpaired in assessment.unpaired),
        "<details><summary>Figures and notes</summary>",
        "\n".join(f"- {_code(f'{name}: {about}')}" for name, about in run.targets.items()),
        *map(_table, summary.tables(assessment)),
        f"Settings: {settings}" if (settings := summary.shared_settings(run)) else "",
        "\n".join(f"- {_code(text)}" for text in summary.notes(run) + run.leftovers),
        "</details>",
    ]
    return _shortened("\n\n".join(filter(None, blocks)), COMMENT_CHARACTERS)


def _shortened(text: str, characters_max: int) -> str:
    if len(text) <= characters_max:
        return text
    whole_lines, _, _ = text[:characters_max].rpartition("\n")
    return f"{whole_lines}\n\n**The rest is not shown.** `--report` has all of it."


def _table(table: TextTable) -> str:
    rows = [
        table.head,
        [":--" if number < table.labels else "--:" for number in range(len(table.head))],
        *(
            [_code(cell).replace("|", r"\|") for cell in row[: table.labels]] + row[table.labels :]
            for row in table.rows
        ),
    ]
    return f"**{table.title}**\n\n" + "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _code(text: str) -> str:
    """Returns a code span of one line. Its delimiter is longer than any backticks in the text."""
    ticks = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    return f"{ticks} {' '.join(text.split())} {ticks}" if text.strip() else ""
