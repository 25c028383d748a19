#!/usr/bin/env python3
"""Install, upgrade or remove p2pfleet. The code is in p2pfleet/installation."""

import os
import sys

if __name__ == "__main__":
    sys.dont_write_bytecode = True  # under sudo, it would belong to root
    sys.path.insert(0, os.path.dirname(os.path.realpath(__file__)))
    from p2pfleet.installation.installer import main

    sys.exit(main())
