"""Runs the image's default command, and the services that Docker Compose reads from compose.yaml."""

import json
import shutil
import subprocess
from pathlib import Path

import sandbox
from image import Container, Image, Mount
from sandbox import REPOSITORY, WORK, redis, run, spawn, step, until

NODES = {"n1": "192.0.2.1", "n2": "192.0.2.2", "n3": "192.0.2.3"}


def volume(image: Image, name: str, target: str) -> Path:
    """A new volume takes its owner and mode from the image."""
    if not (WORK / name).exists():
        run("cp", "-a", f"{image.root}{target}", WORK / name)
    return WORK / name


def single_node(image: Image) -> None:
    step("the image needs a password")
    data = Mount(volume(image, "single", "/var/lib/consort"), "/var/lib/consort")
    node = Container(image, "192.0.2.9", image.user, {}, [data])
    sandbox.refused("password_file", *node.command(*image.entrypoint, *image.arguments))
    node.environment = {"CONSORT_PASSWORD_FILE": "", "CONSORT_PASSWORD": "long-enough-for-a-test"}
    process = spawn("single", *node.command(*image.entrypoint, *image.arguments))
    until("the node", lambda: sandbox.is_healthy(run(*node.command("consort", "ctl", "status"))))
    assert "NOAUTH" in run("redis-cli", "-h", node.address, "GET", "key")
    process.terminate()
    assert process.wait(60) == 0


def cluster(image: Image) -> None:
    rendered = run("docker-compose", "-f", REPOSITORY / "deploy/docker/compose.yaml", "config", "--format", "json")
    services = json.loads(rendered.replace("$$", "$"))["services"]
    assert all(service["build"]["context"] == str(REPOSITORY) for service in services.values())
    assert {port["host_ip"] for name in NODES for port in services[name]["ports"]} == {"127.0.0.1"}
    image.publish(NODES)

    def inside(name: str, *words: str) -> list[str]:
        mounts = [
            Mount(volume(image, it["source"], it["target"]), it["target"], it.get("read_only", False))
            for it in services[name]["volumes"]
        ]
        environment = services[name].get("environment", {})
        return Container(image, NODES.get(name, ""), image.user, environment, mounts).command(*words)

    def start(name: str) -> subprocess.Popen[bytes]:
        return spawn(name, *inside(name, *image.entrypoint, *services[name]["command"]))

    def is_up(name: str) -> bool:
        return sandbox.attempt(*inside(name, *services[name]["healthcheck"]["test"][1:])).returncode == 0

    def wait() -> None:
        until("the health checks", lambda: all(map(is_up, NODES)))
        until("ctl status", lambda: sandbox.is_healthy(run(*inside("n1", "consort", "ctl", "status"))))

    step("up")
    run(*inside("init", *services["init"]["entrypoint"]))
    processes = {name: start(name) for name in NODES}
    until("the nodes to wait", lambda: "waiting for consort init" in Path("n1.log").read_text())
    assert "founded" in run(*inside("n1", "consort", "init", "--name", "n1"))
    wait()
    ca, password = Path(shutil.copy("secrets/ca.pem", WORK)), run("cat", "secrets/password")
    sandbox.check_secured(NODES["n2"], ca, run("cat", "secrets/admin-password"))
    assert not Path("secrets/ca.key").exists()
    assert redis(NODES["n1"], ca, password, "SET", "key", "kept") == "OK"

    step("kill all nodes, delete a volume, and up again")
    for process in processes.values():
        process.kill()
        process.wait()
    assert not is_up("n1")
    shutil.rmtree("n1")
    run(*inside("init", *services["init"]["entrypoint"]))
    processes = {name: start(name) for name in NODES}
    wait()
    assert redis(NODES["n1"], ca, password, "GET", "key") == "kept"
    assert "was ignored" not in Path("n1.log").read_text()


def test() -> None:
    image = Image()
    single_node(image)
    cluster(image)


sandbox.main(test)
