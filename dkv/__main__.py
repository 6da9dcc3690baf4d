"""``python -m dkv`` and the command ``dkv``."""

from dkv.cli.main import main

if __name__ == "__main__":
    main()
