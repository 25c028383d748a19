"""Debian's nginx, serving a folder by HTTPS from a host in a network namespace."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import contextmanager

import pytest

from tests import debian
from tests.support.waiting import wait_until

CONFIGURATION = """
daemon off; master_process off; pid {folder}/pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
    uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{
        listen 443 ssl;
        ssl_certificate {folder}/certificate.pem;
        ssl_certificate_key {folder}/key.pem;
        location /birds/ {{ alias {site}/; }}
    }}
}}
"""


@contextmanager
def static_site(host, site, folder):
    """Yield the site's address, and the certificate that a client must trust."""
    try:
        nginx, variables = debian.find("nginx")
    except debian.NoProgram as error:
        pytest.skip(str(error))
    folder.mkdir()
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=web", "-addext",
         f"subjectAltName=IP:{host.ip}", "-keyout", "key.pem", "-out", "certificate.pem"],
        cwd=folder, check=True, capture_output=True,
    )  # fmt: skip
    (folder / "nginx.conf").write_text(CONFIGURATION.format(folder=folder, site=site))
    command = [nginx, "-e", "stderr", "-c", folder / "nginx.conf"]
    with host.popen(command, env=os.environ | variables) as process:

        def listens():
            assert process.poll() is None
            with host.inside(), socket.socket() as probe:
                return probe.connect_ex((host.ip, 443)) == 0

        try:
            wait_until("nginx listens", listens)
            yield f"https://{host.ip}/birds", folder / "certificate.pem"
        finally:
            process.terminate()
