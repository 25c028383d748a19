"""Stands in for Edge under Wine: adopts the pipes as Chromium does, and notes each tab's address.

Like a browser, it has a helper process, which ignores the pipes.
"""

import json
import msvcrt
import os
import subprocess
import sys
from pathlib import Path

flags = dict(word.partition("=")[::2] for word in sys.argv[1:])
reads, writes = (
    msvcrt.open_osfhandle(int(handle), 0)
    for handle in flags["--remote-debugging-io-pipes"].split(",")
)
helper = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)", os.getcwd()])
told = {"flags": flags, "urls": []}
while message := os.read(reads, 2**16):
    call = json.loads(message.rstrip(b"\0"))
    if call["method"] == "Target.createTarget":
        told["urls"].append(call["params"]["url"])
        Path("told.part").write_text(json.dumps(told))
        Path("told.part").replace("told.json")
    os.write(writes, json.dumps({"id": call["id"], "result": {}}).encode() + b"\0")
