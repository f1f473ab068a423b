"""Stands in for setuptools where pip fetches a package whose source is all that is needed: setuptools itself would ask for
everything that its compiled parts need.
"""

import os
import shutil


def prepare_metadata_for_build_wheel(directory: str, settings: object = None) -> str:
    with open("PKG-INFO", encoding="utf-8") as f:
        name = next(line.split()[1] for line in f if line.startswith("Name:")) + ".dist-info"
    os.mkdir(os.path.join(directory, name))
    shutil.copy("PKG-INFO", os.path.join(directory, name, "METADATA"))
    return name
