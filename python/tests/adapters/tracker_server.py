"""A mock of the MLflow and W&B servers on loopback."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class TrackerServer(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.steps = set()
        self.requested_ids = set()
        # The HTTP status that refuses each deleted W&B run.
        self.deleted = {}
        self.outage = None
        self.is_up = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def set_outage(self, outage):
        """Make the server "unavailable", "closing" or "silent". None ends the outage."""
        self.outage = outage
        if outage:
            self.is_up.clear()
        else:
            self.is_up.set()

    def answer_mlflow(self, request):
        self.steps.update(int(metric["step"]) for metric in request.get("metrics", []))
        info = {"run_id": "a" * 32, "experiment_id": "1", "status": "RUNNING", "lifecycle_stage": "active"}
        run = {"info": info, "data": {"params": [{"key": "epochs", "value": "1"}]}}
        return 200, {"run": run, "runs": [run]}

    def answer_wandb(self, request):
        if "CreateRunFiles" in request["query"]:
            return 400, {}
        if "UpsertBucket" not in request["query"]:
            return 200, {"data": {}}
        name = request["variables"]["name"]
        self.requested_ids.add(name)
        if status := self.deleted.get(name):
            # The text is from https://github.com/wandb/wandb/issues/10669.
            return status, {"errors": [{"message": f"run {name} was previously created and deleted; try a new run id"}]}
        bucket = {"id": name, "name": name, "project": {"name": "tests", "entity": {"name": "tests"}}}
        return 200, {"data": {"upsertBucket": {"bucket": bucket}}}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.outage == "closing":
            return
        if self.server.outage == "silent":
            self.server.is_up.wait()
        if self.server.outage == "unavailable":
            self.respond(503, {})
        elif self.path == "/graphql":
            self.respond(*self.server.answer_wandb(json.loads(body)))
        elif "mlflow" in self.path:
            self.respond(*self.server.answer_mlflow(json.loads(body or "{}")))
        else:
            self.respond(200, {})

    def do_GET(self):
        self.do_POST()

    def respond(self, status, answer):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_):
        pass
