"""Test fixture for steps_manifests.py."""

from __future__ import annotations

import os

from kube.api import ControlPlane
from kube.manifests import Manifests


class ManifestsFixture:
    def __init__(self, root: str, run_dir: str) -> None:
        self.remarks: list[str] = []
        self.root = root
        self.api = ControlPlane(os.path.join(run_dir, "control-plane"), root)
        self.manifests = Manifests(self.api, root, run_dir)

    def start(self) -> None:
        self.api.start()
        self.manifests.prepare()

    def close(self) -> None:
        """The runner has already ended the control plane's processes."""
