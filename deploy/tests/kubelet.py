"""Stands in for the kubelets and for DNS: runs each scheduled pod as a process, and probes it."""

import base64
import os
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from control_plane import CORE, NAMESPACE, UNVERIFIED, api
from image import Container, Image, Mount
from sandbox import WORK, http_status, run, spawn

FAILURE_THRESHOLD_SECONDS = 6


def secret(name: str) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in api(f"{CORE}/secrets/{name}")["data"].items()}


class Pod:
    def __init__(self, image: Image, pod: Any, address: str) -> None:
        self.metadata, self.spec, self.address = pod["metadata"], pod["spec"], address
        self.name: str = self.metadata["name"]
        (self.definition,) = self.spec["containers"]
        security = self.spec["securityContext"]
        self.group = security.get("fsGroup", 0)
        self.volumes = {volume["name"]: self.prepare(volume) for volume in self.spec["volumes"]}
        mounts = [
            Mount(self.volumes[it["name"]], it["mountPath"], it.get("readOnly", False))
            for it in self.definition["volumeMounts"]
        ]
        fields = {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        fields["metadata.name"] = self.name
        environment = {
            it["name"]: it["value"] if "value" in it else fields.get(it["valueFrom"]["fieldRef"]["fieldPath"], "")
            for it in self.definition["env"]
        }
        user = f"{security['runAsUser']}:{security['runAsGroup']}"
        self.container = Container(image, address, user, environment, mounts)
        self.reported: bool | None = None
        self.is_stopping = False
        self.start()

    def prepare(self, volume: Any) -> Path:
        if "secret" in volume:
            return self.project(volume["secret"])
        if "emptyDir" in volume:
            folder = Path(tempfile.mkdtemp(dir=WORK))
            folder.chmod(0o777)
            return folder
        claim = api(f"{CORE}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
        folder = WORK / str(claim["metadata"]["uid"])
        if not folder.exists() or self.spec["securityContext"].get("fsGroupChangePolicy") != "OnRootMismatch":
            (folder / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
            run("chgrp", "-R", self.group, folder)
            run("chmod", "-R", "g+rwX", folder)
            run("chmod", "g+s", folder)
        return folder

    def project(self, source: Any) -> Path:
        """Writes a Secret as a kubelet does: into a new folder, to which it then switches a link."""
        folder = WORK / f"{self.metadata['uid']}-{source['secretName']}"
        folder.mkdir(exist_ok=True)
        version = Path(tempfile.mkdtemp(dir=folder))
        version.chmod(0o755)
        files = secret(source["secretName"])
        if "items" in source:
            files = {it["path"]: files[it["key"]] for it in source["items"]}
        for key, value in files.items():
            (version / key).write_text(value)
            (version / key).chmod(source["defaultMode"])
            os.chown(version / key, 0, self.group)
            if not (folder / key).is_symlink():
                (folder / key).symlink_to(f"..data/{key}")
        (folder / "..new").symlink_to(version.name)
        (folder / "..new").rename(folder / "..data")
        return folder

    def refresh_secrets(self) -> None:
        for volume in self.spec["volumes"]:
            if "secret" in volume:
                self.project(volume["secret"])

    def start(self) -> None:
        self.has_started, self.ready_until = False, 0.0
        command = self.container.command(*self.container.image.entrypoint, *self.definition["args"])
        self.process = spawn(f"{self.name}-{self.address}", *command)

    def log(self) -> str:
        return (WORK / f"{self.name}-{self.address}.log").read_text()

    def probe(self, kind: str) -> bool:
        if kind not in self.definition:
            return True
        get = self.definition[kind]["httpGet"]
        (port,) = (it["containerPort"] for it in self.definition["ports"] if it["name"] == get["port"])
        return http_status(f"{get['scheme'].lower()}://{self.address}:{port}{get['path']}", UNVERIFIED) == 200

    def report(self) -> None:
        self.has_started = self.has_started or self.probe("startupProbe")
        is_due = self.ready_until - time.monotonic() < FAILURE_THRESHOLD_SECONDS - 1
        if self.has_started and is_due and self.probe("readinessProbe"):
            self.ready_until = time.monotonic() + FAILURE_THRESHOLD_SECONDS
        is_ready = time.monotonic() < self.ready_until
        if is_ready != self.reported:
            conditions = [{"type": "Ready", "status": str(is_ready)}]
            status = {"phase": "Running", "podIP": self.address, "conditions": conditions}
            api(f"{CORE}/pods/{self.name}/status", "PATCH", {"status": status})
            self.reported = is_ready

    def stop(self) -> None:
        if not self.is_stopping:
            self.is_stopping, self.reported = True, False
            if "lifecycle" in self.definition:
                run(*self.container.command(*self.definition["lifecycle"]["preStop"]["exec"]["command"]))
            self.process.terminate()


class Kubelet(threading.Thread):
    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.image = Image()
        self.pods: dict[str, Pod] = {}
        self.fresh_addresses = (f"192.0.2.{number}" for number in range(1, 250))
        self.next_address: dict[str, str] = {}
        self.is_dns_stale = False
        # The pods whose process has ended without being asked to.
        self.crashes: list[str] = []
        self.fewest_ready = 0

    def run(self) -> None:
        while True:
            for pod in api(f"{CORE}/pods")["items"]:
                if pod["spec"].get("nodeName"):
                    self.sync(pod["metadata"]["name"], pod)
            self.fewest_ready = min(self.fewest_ready, self.ready())
            if not self.is_dns_stale:
                self.publish()
            time.sleep(0.2)

    def ready(self) -> int:
        return sum(bool(pod.reported) for pod in list(self.pods.values()))

    def sync(self, name: str, wanted: Any) -> None:
        if name not in self.pods:
            self.pods[name] = Pod(self.image, wanted, self.next_address.pop(name, "") or next(self.fresh_addresses))
        pod = self.pods[name]
        if "deletionTimestamp" in wanted["metadata"]:
            pod.stop()
            if pod.process.poll() is not None:
                del self.pods[name]
                api(f"{CORE}/pods/{name}?gracePeriodSeconds=0", "DELETE")
            return
        if pod.process.poll() is not None:
            self.crashes.append(name)
            pod.start()
        pod.report()

    def publish(self) -> None:
        names = {}
        for endpoints in api(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]:
            service = endpoints["metadata"]["labels"]["kubernetes.io/service-name"]
            for it in endpoints["endpoints"] or []:
                if it["conditions"]["ready"]:
                    names[f"{service}.{NAMESPACE}.svc.cluster.local"] = it["addresses"][0]
                if it["conditions"]["ready"] and "hostname" in it:
                    names[f"{it['hostname']}.{service}.{NAMESPACE}.svc.cluster.local"] = it["addresses"][0]
        self.image.publish(names)
