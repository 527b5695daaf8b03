"""The benchmarks, one folder each: ``python -m benchmarks.NAME`` from the repository's root; see ``README.md``.

Shared code is in :mod:`benchmarks.shared`, result rows and plots are in ``results/``. A benchmark may import
from the examples, as in ``from common.models import …`` or ``from mnist import mlp``.
``settings`` and ``finetune`` are further commands of the suite in ``text``.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
EXAMPLES = ROOT / "examples"
RESULTS = ROOT / "benchmarks" / "results"

sys.path.insert(0, str(EXAMPLES))
