"""Tests of the fixtures that list a store."""

import tempfile
import unittest
from pathlib import Path

from mp_servers.pools import Key, file_sizes, files


class DirectoryTest(unittest.TestCase):
    def test_temporary_files_use_space_but_are_not_chunks(self):
        with tempfile.TemporaryDirectory() as home:
            Path(home, "m@0x02000200@0@aa@tenant.data").write_bytes(bytes(3))
            Path(home, "m@0x02000200@0@bb@tenant.tmp").write_bytes(bytes(4))
            self.assertEqual(files(home), {Key("m", 0x02000200, 0, "aa", "tenant"): 3})
            self.assertEqual(sum(file_sizes(home).values()), 7)
