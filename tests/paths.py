"""Where the repository and the node's manual are."""

from pathlib import Path

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "dkv" / "docs"
