"""Print a Lua script as Redis runs it, linked with its libraries: python ops/print_script.py task_claim"""

import sys

from streammesh.store.scripts import load_script

if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.stdout.write(load_script(sys.argv[1]).text)
