"""Takes a Helm release through its life, on a real control plane with pods as local processes."""

import json
import socket
import ssl
from typing import Any

import control_plane
import sandbox
from control_plane import CORE, api
from kubelet import Kubelet, Pod, secret
from sandbox import REPOSITORY, WORK, refused, run, step, until

CHART = REPOSITORY / "deploy/helm/consort"
IMAGE = "--set=image.repository=consort"
UPGRADE = ("helm", "upgrade", "--install", "db", CHART, IMAGE, "--reuse-values")
CA = WORK / "ca.pem"


def get(kind: str) -> Any:
    return json.loads(run("kubectl", "get", kind, "db-consort", "-o", "json"))


def check_values() -> None:
    step("lint, and refuse bad values")
    run("helm", "lint", "--strict", CHART, IMAGE)
    assert f'appVersion: "{run(sandbox.BINARY, "--version").split()[1]}"' in (CHART / "Chart.yaml").read_text()
    template = ("helm", "template", CHART, IMAGE, "--set=tls.existingSecret=own")
    for value, reason in {
        "image.repository=": "set image.repository",
        "replica=5": "replica",
        "config.password=x": "would be visible",
        "tls.issuerRef.name=x": "set only one",
        "monitoring.rules=alerts.yml": "--set-file",
        "backup.destination=/srv/backups": "s3://",
        "backup.destination=s3://b,backup.existingClaim=c": "set only one",
        "backup.destination=s3://b,backup.recipients={AGE-SECRET-KEY-1}": "takes public keys",
    }.items():
        refused(reason, *template, "--set", value)
    plain = run("helm", "template", CHART, IMAGE, "--set=tls.enabled=false,monitoring.serviceMonitor=true").lower()
    assert "tls" not in plain and "https" not in plain
    assert "kind: deployment" not in plain
    s3 = run(*template, "--set=backup.destination=s3://b,backup.envSecret=aws,backup.recipients={age1x}")
    assert all(text in s3 for text in ['- "s3://b"', '- "--recipient=age1x"', 'secretRef: { name: "aws" }'])
    # Tools that only render the chart need the same output every time.
    issued = run("helm", "template", CHART, IMAGE, "--set=auth.existingSecret=own,tls.issuerRef.name=x")
    assert "kind: Certificate" in issued and "kind: Secret" not in issued


class Release:
    def __init__(self) -> None:
        self.kubelet = Kubelet()
        self.kubelet.start()

    def pod(self, number: int) -> Pod:
        return self.kubelet.pods[f"db-consort-{number}"]

    def ctl(self, *words: str) -> str:
        return run(*self.pod(1).container.command("consort", "ctl", *words))

    def redis(self, number: int, *command: str) -> str:
        return sandbox.redis(self.pod(number).address, CA, self.password, *command)

    def wait(self, count: int) -> None:
        until(f"{count} ready pods", lambda: self.kubelet.ready() == len(self.kubelet.pods) == count)
        until("ctl status", lambda: sandbox.is_healthy(self.ctl("status")))

    def check_data(self, count: int) -> None:
        self.wait(count)
        assert [self.redis(number, "GET", "key") for number in range(count)] == ["kept"] * count
        assert not self.kubelet.crashes, self.kubelet.crashes

    def serves_name(self, name: str, port: int) -> bool:
        with socket.create_connection((self.pod(2).address, port), 5) as connection:
            ssl.create_default_context(cafile=CA).wrap_socket(connection, server_hostname=name).close()
        return True

    def install(self) -> None:
        step("install")
        rules = f"--set-file=monitoring.rules={REPOSITORY}/deploy/prometheus/alerts.yml"
        run(*UPGRADE, rules, "--set=monitoring.serviceMonitor=true,shutdownDelaySeconds=0")
        until("the pods to wait", lambda: len(self.kubelet.pods) == 3 and "waiting for consort init" in self.pod(0).log())
        assert "founded" in run(*self.pod(0).container.command("consort", "init"))
        self.wait(3)
        self.password = secret("db-consort-auth")["password"]
        (scrape,) = get("servicemonitor")["spec"]["endpoints"]
        ca, token = scrape["tlsConfig"]["ca"]["secret"], scrape["authorization"]["credentials"]
        CA.write_text(secret(ca["name"])[ca["key"]])
        sandbox.check_secured(self.pod(0).address, CA, secret(token["name"])[token["key"]])
        assert self.serves_name(scrape["tlsConfig"]["serverName"], 8379)
        assert self.serves_name("db-consort.shop.svc", 6379)
        assert "tls_client_certificates:off" in self.redis(0, "INFO", "tls")
        assert get("prometheusrule")["spec"]["groups"][0]["rules"]
        assert self.pod(0).probe("livenessProbe")
        assert "was ignored" not in self.pod(0).log()
        until("the zones", lambda: {"a", "b", "c"} <= set(self.redis(0, "NODE", "LIST").split()))
        until("the budget", lambda: get("pdb")["status"]["disruptionsAllowed"] == 1)
        assert self.redis(0, "SET", "key", "kept") == "OK"

    def upgrade(self) -> None:
        step("an upgrade keeps the secrets, and restarts one pod at a time")
        before = {name: secret(name) for name in ("db-consort-auth", "db-consort-tls", "db-consort-ca")}
        self.kubelet.fewest_ready = 3
        (WORK / "values.yaml").write_text("config: {limits: {max_clients: 500}, tokens.retention: 5m}")
        self.kubelet.is_dns_stale = True
        old = self.pod(2)
        run(*UPGRADE, "--values=values.yaml")
        until("a new pod", lambda: self.kubelet.pods.get(old.name, old) is not old and "connected" in self.pod(2).log())
        assert not self.pod(2).probe("startupProbe"), "its peers cannot reach it yet"
        self.kubelet.is_dns_stale = False
        run("kubectl", "rollout", "status", "statefulset/db-consort", "--timeout=90s")
        self.check_data(3)
        assert self.kubelet.fewest_ready == 2
        assert before == {name: secret(name) for name in before}
        assert self.redis(0, "CONFIG", "GET", "maxclients").split() == ["maxclients", "500"]
        assert (self.pod(0).volumes["data"] / "data").stat().st_mode & 0o777 == 0o700

    def lose_volume(self) -> None:
        step("a killed pod loses its volume")
        old = self.pod(0)
        api(f"{CORE}/persistentvolumeclaims/data-{old.name}", "DELETE")
        api(f"{CORE}/pods/{old.name}", "DELETE")
        old.process.kill()
        until("a new pod", lambda: self.kubelet.pods.get(old.name, old) is not old)
        # The kubelet may have seen the kill before the deletion.
        self.kubelet.crashes = [name for name in self.kubelet.crashes if name != old.name]
        self.check_data(3)
        assert self.pod(0).volumes["data"] != old.volumes["data"]

    def reinstall(self) -> None:
        step("reinstall on existing secrets; the pods swap addresses while DNS is stale")
        self.kubelet.is_dns_stale = True
        self.kubelet.next_address = {self.pod(number).name: self.pod((number + 1) % 3).address for number in range(3)}
        run("helm", "uninstall", "db")
        api(f"{CORE}/pods", "DELETE")
        until("the pods to end", lambda: not self.kubelet.pods)
        run(*UPGRADE, "--set=auth.existingSecret=db-consort-auth,tls.existingSecret=db-consort-tls,shutdownDelaySeconds=0")
        until("the pods", lambda: len(self.kubelet.pods) == 3)
        until("a call to the wrong pod", lambda: all("cannot connect" in self.pod(it).log() for it in range(3)))
        assert self.kubelet.ready() == 0
        self.kubelet.is_dns_stale = False
        self.check_data(3)

    def scale(self) -> None:
        step("scale up and reissue the certificate, without a restart")
        founders = [self.pod(number) for number in range(3)]
        run(*UPGRADE, "--set=replicas=4,tls.existingSecret=,tls.extraNames={db.example}")
        for pod in founders:
            pod.refresh_secrets()
        until("the new certificate", lambda: self.serves_name("db.example", 6379))
        self.check_data(4)

        step("scale down, only after the node's removal")
        refused("node remove db-consort-3", *UPGRADE, "--set=replicas=3")
        self.ctl("node", "remove", "db-consort-3", "--wait")
        until("the removed node to wait", lambda: "waiting for an operator" in self.pod(3).log())
        self.kubelet.crashes.remove("db-consort-3")
        run(*UPGRADE, "--set=replicas=3")
        self.check_data(3)
        assert founders == [self.pod(number) for number in range(3)]

    def back_up(self) -> None:
        step("back up continuously, on the volume that the removed node has left")
        run(*UPGRADE, "--set=backup.existingClaim=data-db-consort-3,backup.flags={--interval=1s}")
        until("the pod", lambda: len(self.kubelet.pods) == 4)
        (pod,) = (pod for name, pod in self.kubelet.pods.items() if "backup" in name)
        until("the base", lambda: "created" in pod.log())
        assert self.redis(0, "SET", "later", "kept") == "OK"
        verify = pod.container.command("consort", "backup", "verify", "/backups/consort")
        until("the change", lambda: "is intact: 2 keys" in run(*verify))
        assert pod.name not in run("kubectl", "get", "endpointslices", "-o", "json")
        assert not (pod.volumes["tls"] / "tls.key").exists() and not self.kubelet.crashes


def test() -> None:
    check_values()
    step("start the control plane")
    control_plane.start()
    release = Release()
    release.install()
    release.upgrade()
    release.lose_volume()
    release.reinstall()
    release.scale()
    release.back_up()


sandbox.main(test)
