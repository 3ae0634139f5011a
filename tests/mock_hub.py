"""A stand-in for the Hugging Face hub on this machine, with the hub's status codes and headers."""

import hashlib
import http.server
import json
from pathlib import Path


class MockHub(http.server.ThreadingHTTPServer):
    """Serves what `publish` was given; a repository named ``*/gated`` wants a login.

    One named like ``*/status-429`` is answered with that status.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.repositories = {}  # the commit and the files of each revision
        self.requests = []
        self.is_mirror = False  # which answers with a status alone where a file is missing
        self.has_xet = False  # then hf_xet is sent here for all files, and finds none

    def publish(self, repository, commit, files, *, tag=None):
        """Adds a commit with the bytes of some files, and moves the branch main to it."""
        revisions = self.repositories.setdefault(repository, {})
        revisions |= dict.fromkeys(("main", commit, tag), (commit, files))

    def transfer_by_xet(self, monkeypatch):
        """Stands in for the transfer alone, so that the client lays out its cache as by default."""
        from huggingface_hub import constants, file_download

        def transfer(*, incomplete_path, xet_file_data, **_):
            commits = (x for revisions in self.repositories.values() for x in revisions.values())
            contents = {
                hashlib.sha256(x).hexdigest(): x for _, files in commits for x in files.values()
            }
            Path(incomplete_path).write_bytes(contents[xet_file_data.file_hash])

        self.has_xet = True
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
        monkeypatch.setattr(file_download, "xet_get", transfer)


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        address = f"http://127.0.0.1:{self.server.server_port}"
        if self.path == "/xet-token":
            grant = {"casUrl": address, "accessToken": "token", "exp": 2**32}
            headers = {"X-Xet-Cas-Url": address, "X-Xet-Access-Token": "token"}
            headers["X-Xet-Token-Expiration"] = str(2**32)
            return self.answer(200, headers, json.dumps(grant).encode())
        repository, _, rest = self.path[1:].partition("/resolve/")
        revision, _, name = rest.partition("/")
        if repository.endswith("/gated"):
            return self.answer(401, {"X-Error-Code": "GatedRepo"})
        if status := repository.partition("/status-")[2]:
            return self.answer(int(status), {"X-Error-Message": "its reason"})
        if repository not in self.server.repositories:
            return self.answer(404, {"X-Error-Code": "RepoNotFound"})
        if revision not in self.server.repositories[repository]:
            return self.answer(404, {"X-Error-Code": "RevisionNotFound"})
        commit, files = self.server.repositories[repository][revision]
        if name not in files:
            headers = {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit}
            return self.answer(404, {} if self.server.is_mirror else headers)
        etag = hashlib.sha256(files[name]).hexdigest()
        headers = {"X-Repo-Commit": commit, "ETag": f'"{etag}"'}
        if self.server.has_xet:
            headers |= {"X-Xet-Hash": etag, "X-Xet-Refresh-Route": f"{address}/xet-token"}
        return self.answer(200, headers, files[name])

    def do_POST(self):
        self.server.requests.append(self.path)
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200, {})

    def do_HEAD(self):
        self.do_GET()

    def answer(self, status, headers, content=b""):
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(content))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def log_message(self, *_):
        pass
