"""Runs .ci/new-files on small repositories. Each has an exempt file with a problem, and one new file."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OLD = {
    "old.py": "def twice(x):\n    return x + missing\n",
    "old.js": "export function twice(x) { var unused; return x + missing }\n",
    "go/old.go": "package old\n\nfunc unused() {}\n",
}
TYPED_JS = """import { twice } from "./old.js";

/** @param {number} x */
export function half(x) {
  return twice(x) / 4;
}
"""


class Repository(unittest.TestCase):
    def check(self, name, text, exempt=OLD):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = {**OLD, name: text, "go/go.mod": "module old\n\ngo 1.27\n", ".ci/exempt.txt": "\n".join(exempt)}
        for path, content in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(content)
        shutil.copy(ROOT / "biome.json", root)
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        return subprocess.run([ROOT / ".ci/new-files"], cwd=root, capture_output=True, text=True, check=False)

    def passes(self, name, text):
        done = self.check(name, text)
        self.assertEqual(done.returncode, 0, done.stderr)

    def fails(self, name, text, finding):
        done = self.check(name, text)
        self.assertEqual(done.returncode, 1)
        self.assertIn(finding, done.stderr)


class Scripts(Repository):
    def test_python_needs_annotations_unless_it_is_a_test(self):
        self.passes("new.py", "import old\n\n\ndef half(x: int) -> int:\n    return int(old.twice(x)) // 4\n")
        self.fails("new.py", "def half(x):\n    return x // 2\n", "no-untyped-def")
        self.fails("script", "#!/usr/bin/env python3\nx: int = 'text'\n", "assignment")
        self.passes("tests/new.py", "def half(x):\n    return x // 2\n")

    def test_javascript_needs_annotations_unless_it_is_a_test(self):
        untyped = TYPED_JS.replace("/** @param {number} x */\n", "")
        self.passes("new.js", TYPED_JS)
        self.fails("new.js", untyped, "implicitly has an 'any' type")
        self.passes("new.test.js", untyped)
        self.passes(
            "new.mjs", 'import { readFileSync } from "node:fs";\n\nconsole.log(readFileSync(process.argv[2]));\n'
        )

    def test_javascript_is_linted_also_in_tests(self):
        self.fails("tests/new.js", "debugger;\n", "noDebugger")

    def test_an_exempt_file_must_exist(self):
        self.assertIn("gone.py does not exist", self.check("README", "", [*OLD, "gone.py"]).stderr)


class Go(Repository):
    def test_go_is_linted(self):
        self.passes("go/new.go", "package old\n\n// Half rounds down.\nfunc Half(x int) int { return x / 2 }\n")
        self.fails("go/new.go", "package old\n\nfunc half(x int) int { return x / 2 }\n", "func half is unused")
