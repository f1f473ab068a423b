"""The setting with which an engine neither adopts a disk nor leaves one."""

import os


def is_enabled() -> bool:
    return os.environ.get("KVCTRL_KEEP_DISK", "").lower() not in ("0", "false", "no", "off")
