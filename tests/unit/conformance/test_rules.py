"""Every rule that a failure can name is on its page."""

from __future__ import annotations

import re

import pytest

from kvnode.conformance.rules import Rule
from tests.support.node import ROOT


@pytest.mark.parametrize("rule", Rule, ids=lambda rule: rule.name)
def test_rule_is_a_quotation(rule: Rule) -> None:
    sections = (ROOT / rule.page).read_text().split("\n## ")
    (text,) = (section for section in sections if section.startswith(rule.section))
    if rule.number:
        text = re.split(r"\n\d+\. ", text)[rule.number]
    assert rule.text in " ".join(text.split())
