"""Start the service's supervisor. Users' login items name this module."""

import sys
from pathlib import Path

from p2pfleet.service.supervisor import main

if __name__ == "__main__":
    main(Path(sys.argv[1]))
