"""``python -m p2pfleet`` is the command ``p2pfleet``."""

from p2pfleet.cli.main import main

if __name__ == "__main__":
    main()
