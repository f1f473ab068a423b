"""Reads the commands and manifests of the Kubernetes guides and the chart's reference."""

from __future__ import annotations

import os
import re

from acceptance.pages import ROOT, PageError

PAGES = ("docs/mp/kubernetes.md", "docs/kubernetes.md", "docs/reference/helm-chart.md")
PLACEHOLDERS = {"REGISTRY": "localhost", "ENGINE": "cache", "DAEMONSET": "own-servers", "NAMESPACE": "default", "NODE": "node-3"}


def documented(text: str) -> str:
    """Returns the first code block that contains the text, with its placeholders replaced."""
    for page in PAGES:
        with open(os.path.join(ROOT, page), encoding="utf-8") as file:
            for block in re.findall(r"(?ms)^```\w+\n(.*?)\n```", file.read()):
                if text in block:
                    return re.sub(r"\b[A-Z]+\b", lambda match: PLACEHOLDERS.get(match[0], match[0]), block)
    raise PageError(f"no code block in {' or '.join(PAGES)} contains {text!r}")
