"""The manifests that run a cluster and its sink on Kubernetes: they fit KubeRay, TimeTier and each other."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml
from ray.dashboard.modules.job.cli import submit
from timetier.actors.client.subtask_runner import TASK_BYTES, tasks_on
from timetier.cluster.model.config.budget import budget_mb
from timetier.cluster.model.config.changes import check_plain_text
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.config.placement import machines_of, place_nodes
from timetier.cluster.model.config.schedule import check_cron, time_zone
from timetier.jobs.commands.cluster import up
from timetier.jobs.sink import main

CONFIGS = Path(__file__).parent.parent.parent / "configs"
TEXTS = {str: str}
LABEL = re.compile(r"[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?", re.ASCII)
UNITS = {"Mi": 1 << 20, "Gi": 1 << 30}

# The fields of a RayCluster that the manifest uses, and their types, as in KubeRay's schema.
CONTAINER = {
    "name": str,
    "image": str,
    "command": [str],
    "env": [{"name": str, "value": str}],
    "lifecycle": {"preStop": {"exec": {"command": [str]}}},
    "readinessProbe": {
        "httpGet": {"path": str, "port": int},
        "timeoutSeconds": int,
        "periodSeconds": int,
        "failureThreshold": int,
    },
    "resources": {"requests": TEXTS, "limits": TEXTS},
    "volumeMounts": [{"name": str, "mountPath": str}],
}
VOLUME = {
    "name": str,
    "persistentVolumeClaim": {"claimName": str},
    "configMap": {"name": str},
    "secret": {"secretName": str},
    "emptyDir": {"medium": str, "sizeLimit": str},
}
TEMPLATE = {
    "spec": {
        "terminationGracePeriodSeconds": int,
        "nodeSelector": TEXTS,
        "securityContext": {"fsGroup": int, "fsGroupChangePolicy": str},
        "containers": [CONTAINER],
        "volumes": [VOLUME],
    }
}
GROUP = {
    "groupName": str,
    "replicas": int,
    "minReplicas": int,
    "maxReplicas": int,
    "labels": TEXTS,
    "rayStartParams": TEXTS,
    "template": TEMPLATE,
}
RAY_CLUSTER = {
    "apiVersion": str,
    "kind": str,
    "metadata": {"name": str},
    "spec": {
        "rayVersion": str,
        "authOptions": {"mode": str},
        "headGroupSpec": {"rayStartParams": TEXTS, "template": TEMPLATE},
        "workerGroupSpecs": [GROUP],
    },
}


def misfits(value: Any, schema: Any, path: str = "") -> list[str]:
    """Return the paths of fields that the schema does not have, or that have another type there."""
    if isinstance(schema, type):
        return [] if type(value) is schema else [path]
    if type(value) is not type(schema):
        return [path]
    if isinstance(schema, list):
        return [wrong for at, item in enumerate(value) for wrong in misfits(item, schema[0], f"{path}[{at}]")]
    if schema == TEXTS:
        return [f"{path}.{name}" for name, text in value.items() if not (type(name) is type(text) is str)]
    unknown = [f"{path}.{name}" for name in value if name not in schema]
    known = [name for name in value if name in schema]
    return unknown + [wrong for name in known for wrong in misfits(value[name], schema[name], f"{path}.{name}")]


def objections(cluster: dict[str, Any]) -> list[str]:
    """Return why KubeRay's operator would make no Pod for a RayCluster that fits the schema.

    These are the rules of its `validation.go` for the fields in `RAY_CLUSTER`.
    """
    spec, name = cluster["spec"], cluster["metadata"]["name"]
    head, workers = spec["headGroupSpec"], spec["workerGroupSpecs"]
    groups = [head, *workers]
    variables = environment(head) if head["template"]["spec"]["containers"] else {}
    version = re.match(r"v?(\d+)\.(\d+)", spec.get("rayVersion", ""))
    has_tokens = version is not None and (int(version[1]), int(version[2])) >= (2, 52)
    labels = [label for group in workers for label in group.get("labels", {}).items()]
    kept = {
        "name": len(name) <= 53 and re.fullmatch(r"[a-z]([-a-z0-9]*[a-z0-9])?", name),
        "containers": all(group["template"]["spec"]["containers"] for group in groups),
        "replicas": all(0 <= group.get("minReplicas", -1) <= group.get("maxReplicas", -1) for group in workers),
        "labels as an option": all("labels" not in group["rayStartParams"] for group in groups),
        "labels": all(LABEL.fullmatch(key.split("/")[-1]) and LABEL.fullmatch(value or "a") for key, value in labels),
        "Redis without its options": not {"RAY_REDIS_ADDRESS", "REDIS_USERNAME"} & set(variables)
        and "redis-username" not in head["rayStartParams"],
        "autoscaler": variables.get("RAY_enable_autoscaler_v2") not in ("1", "true"),
        "token": has_tokens or spec.get("authOptions", {}).get("mode") != "token",
    }
    return [rule for rule, is_kept in kept.items() if not is_kept]


def environment(group: dict[str, Any]) -> dict[str, str]:
    return {found["name"]: found["value"] for found in group["template"]["spec"]["containers"][0]["env"]}


class Manifest:
    """The objects of `kuberay.yaml`."""

    def __init__(self, folder: Path) -> None:
        self.objects = list(yaml.safe_load_all((CONFIGS / "kuberay.yaml").read_text()))
        (self.cluster,) = self.of_kind("RayCluster")
        self.name = self.cluster["metadata"]["name"]
        self.head = self.cluster["spec"]["headGroupSpec"]
        self.zones = self.cluster["spec"]["workerGroupSpecs"]
        (settings,) = self.of_kind("ConfigMap")
        self.settings_name = settings["metadata"]["name"]
        ((self.file_name, text),) = settings["data"].items()
        (folder / self.file_name).write_text(text)
        self.config: Config = load_config(folder / self.file_name)

    def of_kind(self, kind: str) -> list[dict[str, Any]]:
        return [found for found in self.objects if found["kind"] == kind]


@pytest.fixture
def manifest(tmp_path: Path) -> Manifest:
    return Manifest(tmp_path)


def mounts(group: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The volumes of a group's Pods by the path where they are mounted."""
    pod = group["template"]["spec"]
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    return {mount["mountPath"]: volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}


def size(text: str) -> int:
    return int(text[:-2]) * UNITS[text[-2:]]


def test_the_cluster_has_only_fields_and_options_that_kuberay_and_ray_know(
    manifest: Manifest, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Ray's command line does without Ray Serve, whose import is slow and gives warnings of Pydantic.
    monkeypatch.setitem(sys.modules, "ray.serve.scripts", None)
    from ray.scripts.scripts import start

    assert manifest.cluster["apiVersion"] == "ray.io/v1"
    assert misfits(manifest.cluster, RAY_CLUSTER) == []
    options = {option.removeprefix("--") for parameter in start.params for option in parameter.opts}
    for group in (manifest.head, *manifest.zones):
        assert set(group["rayStartParams"]) <= options


def test_a_field_that_kuberay_does_not_know_is_found() -> None:
    found = {"kind": 1, "metadata": {"nmae": "a"}, "spec": {"workerGroupSpecs": [{"labels": {"a": 1}}]}}
    assert misfits(found, RAY_CLUSTER) == [".kind", ".metadata.nmae", ".spec.workerGroupSpecs[0].labels.a"]


def test_the_operator_accepts_the_cluster(manifest: Manifest) -> None:
    assert objections(manifest.cluster) == []


@pytest.mark.parametrize(
    ("old", "new", "rule"),
    [
        ('rayVersion: "2', '# "2', "token"),
        ('rayVersion: "2', 'rayVersion: "2.51.9" # "', "token"),
        ('rayVersion: "2', 'rayVersion: "latest" # "', "token"),
        ("  name: timetier", "  name: 1timetier", "name"),
        ("  name: timetier", "  name: " + "t" * 54, "name"),
        ("containers:\n            - *node", "containers: []", "containers"),
        ("minReplicas: 1", "minReplicas: 2", "replicas"),
        ("maxReplicas: 1", "", "replicas"),
        ('num-cpus: "0"', "labels: zone=a", "labels as an option"),
        ("labels: {zone: a,", "labels: {zone: a b,", "labels"),
        ("name: RAY_gcs_storage,", "name: RAY_REDIS_ADDRESS,", "Redis without its options"),
        ("RAY_gcs_storage, value: rocksdb", 'RAY_enable_autoscaler_v2, value: "1"', "autoscaler"),
    ],
)
def test_what_the_operator_rejects_is_found(old: str, new: str, rule: str) -> None:
    cluster = next(yaml.safe_load_all((CONFIGS / "kuberay.yaml").read_text().replace(old, new, 1)))
    assert objections(cluster) == [rule]


def test_the_image_has_the_stated_ray_and_a_compiler_before_timetier_is_installed(manifest: Manifest) -> None:
    recipe = re.findall(r"^(?:FROM|RUN|COPY) .*", (CONFIGS.parent / "Dockerfile").read_text(), re.MULTILINE)
    assert recipe[0].startswith(f"FROM rayproject/ray:{manifest.cluster['spec']['rayVersion']}-")
    assert {"gcc", "libc6-dev"} <= set(" ".join(recipe[:-1]).split())
    assert recipe[-1].startswith("RUN pip install")
    pods = [manifest.head, *manifest.zones, sink_job()]
    assert len({pod["template"]["spec"]["containers"][0]["image"] for pod in pods}) == 1


def test_ray_has_the_settings_of_the_page_on_machines_and_its_control_store_on_a_volume(manifest: Manifest) -> None:
    page = (CONFIGS.parent / "docs" / "guide" / "machines.md").read_text()
    settings = dict(re.findall(r"\b(RAY_[a-z_]+)=(\S+)", page))
    head = environment(manifest.head)
    store = Path(head["RAY_gcs_storage_path"])
    assert head == {**settings, "RAY_gcs_storage_path": str(store)}
    assert (head["RAY_gcs_storage"], head["RAY_memory_monitor_refresh_ms"]) == ("rocksdb", "0")
    assert "persistentVolumeClaim" in mounts(manifest.head)[str(store.parent)]
    assert store.name == manifest.cluster["spec"]["rayVersion"]
    assert not store.is_relative_to(manifest.config.data_dir), "a copy of the data must get a new Ray session"
    shared = {name: value for name, value in head.items() if "gcs_storage" not in name}
    for group in manifest.zones:
        assert environment(group) == {**shared, "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0"}


def test_each_zone_gets_its_replicas_and_room_for_them(manifest: Manifest) -> None:
    config = manifest.config
    assert config.zones is not None
    assert [group["replicas"] for group in manifest.zones] == [1, 1, 1], "a volume belongs to one Pod"
    assert all(group["minReplicas"] == group["maxReplicas"] == 1 for group in manifest.zones)
    assert len({str(group["template"]["spec"]["nodeSelector"]) for group in manifest.zones}) == 3
    machines = machines_of(config.zones, [group["labels"] for group in manifest.zones])
    assert sorted(machine.zone for machine in machines) == sorted(config.zones.names)
    topology = config.topology(cluster_id="", namespace="", epoch=0, addresses={}, secret="")
    places = place_nodes(config.zones, topology.node_names(), machines, {})
    for group in manifest.zones:
        tiers = Counter(
            node.partition("-")[0] for node, place in places.items() if place.zone == group["labels"]["zone"]
        )
        assert tiers == {"storage": 1, "cache": 1, "cold": 1}
        (container,) = group["template"]["spec"]["containers"]
        shared = mounts(group)[str(config.storage.version_cache_dir)]["emptyDir"]
        assert shared["medium"] == "Memory"
        object_store = int(group["rayStartParams"]["object-store-memory"])
        assert size(shared["sizeLimit"]) >= object_store + tiers["storage"] * (config.storage.version_cache_mb << 20)
        needed = sum(budget_mb(tier, config) * count for tier, count in tiers.items()) + 2_048
        tasks = 2 * tasks_on(0, int(group["rayStartParams"]["memory"]))  # of a sink run and a backup
        assert size(container["resources"]["limits"]["memory"]) >= (needed << 20) + tasks * TASK_BYTES


def test_every_pod_has_the_certificates(manifest: Manifest) -> None:
    network, dashboard = manifest.config.network, manifest.config.dashboard
    for group in (manifest.head, *manifest.zones):
        for path in (network.tls_cert, network.tls_key, network.tls_ca, dashboard.tls_cert, dashboard.tls_key):
            assert path is not None and "secret" in mounts(group)[str(path.parent)]
    check_plain_text(manifest.config, None)


def test_all_that_must_survive_is_on_volumes_and_no_two_pods_share_one(manifest: Manifest) -> None:
    config = manifest.config
    data_dir = str(config.data_dir)
    assert config.cold.disk_dirs is not None
    for group in manifest.zones:
        assert {data_dir, *map(str, config.cold.disk_dirs)} <= set(mounts(group))
    used = [
        volume["persistentVolumeClaim"]["claimName"]
        for group in (manifest.head, *manifest.zones)
        for volume in mounts(group).values()
        if "persistentVolumeClaim" in volume
    ]
    assert "persistentVolumeClaim" in mounts(manifest.head)[data_dir], "it holds the Router's state"
    assert sorted(used) == sorted(claim["metadata"]["name"] for claim in manifest.of_kind("PersistentVolumeClaim"))


def pod_labels(manifest: Manifest, group: str, labels: dict[str, str]) -> dict[str, str]:
    return {"ray.io/cluster": manifest.name, "ray.io/node-type": "worker", "ray.io/group": group, **labels}


def matches(selector: dict[str, Any], labels: dict[str, str]) -> bool:
    return selector.get("matchLabels", selector).items() <= labels.items() and all(
        (labels.get(rule["key"]) in rule["values"]) == {"In": True, "NotIn": False}[rule["operator"]]
        for rule in selector.get("matchExpressions", [])
    )


def test_the_users_own_groups_and_tasks_stay_apart(manifest: Manifest) -> None:
    for one in manifest.of_kind("Service") + manifest.of_kind("PodDisruptionBudget"):
        assert not matches(one["spec"]["selector"], pod_labels(manifest, "training", {}))
    assert {group["rayStartParams"].get("num-cpus") for group in (manifest.head, *manifest.zones)} == {"0"}


def may_evict(manifest: Manifest, pod: str, ready: set[str]) -> bool:
    """Return whether Kubernetes evicts a running Pod. Each Pod is named like its group."""

    def selects(budget: dict[str, Any], group: str) -> bool:
        return matches(budget["selector"], pod_labels(manifest, group, manifest.zones[0]["labels"]))

    (budget,) = [one["spec"] for one in manifest.of_kind("PodDisruptionBudget") if selects(one["spec"], pod)]
    if "maxUnavailable" in budget:  # it needs the subresource `scale`, which a RayCluster lacks
        return False
    return bool(sum(selects(budget, other) for other in ready - {pod}) >= budget["minAvailable"])


@pytest.mark.parametrize("suffixes", [[""], ["", "-2"], ["", "-2", "-3"]])
def test_a_pod_is_evicted_only_while_the_other_zones_are_well(manifest: Manifest, suffixes: list[str]) -> None:
    zones = [[group["groupName"] + suffix for suffix in suffixes] for group in manifest.zones]
    # In a zone that is well one Pod is ready, that with the gateway; in any other zone none.
    for ready in itertools.product(*([*zone, ""] for zone in zones)):
        for at, zone in enumerate(zones):
            if any(may_evict(manifest, pod, set(filter(None, ready))) for pod in zone):
                assert all(ready[:at] + ready[at + 1 :]), ready
    first = {zone[0] for zone in zones}
    assert all(may_evict(manifest, pod, first) for pod in first)


def test_each_pod_has_time_to_drain_its_gateway(manifest: Manifest) -> None:
    """`tests/actors/control/test_gateways.py` runs the hook."""
    for zone in manifest.zones:
        pod = zone["template"]["spec"]
        assert pod["terminationGracePeriodSeconds"] >= 60
        assert pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][-1].endswith(
            f" {manifest.config.data_dir}"
        )


def test_the_head_starts_the_cluster_once_ray_runs_and_no_process_is_niced(manifest: Manifest, tmp_path: Path) -> None:
    for group in (manifest.head, *manifest.zones):
        (container,) = group["template"]["spec"]["containers"]
        assert {"name": "RAY_worker_niceness", "value": "0"} in container["env"]
    (command,) = manifest.head["template"]["spec"]["containers"][0]["command"]
    found = re.search(r"timetier up ([^;]*);", command)
    assert found is not None
    folder = next(path for path, volume in mounts(manifest.head).items() if "configMap" in volume)
    assert mounts(manifest.head)[folder]["configMap"]["name"] == manifest.settings_name
    arguments = found[1].replace(f"{folder}/{manifest.file_name}", str(tmp_path / manifest.file_name)).split()
    assert up.make_context("up", arguments).params["config_file"] == tmp_path / manifest.file_name

    # KubeRay puts the command before its own, and `&&` between them.
    stand_ins = "timetier() { [ -e tried ] && touch up || { touch tried; false; }; }; sleep() { :; }; "
    whole = ["bash", "-c", f"{stand_ins}{command} && touch ray"]
    subprocess.run(whole, cwd=tmp_path, check=True, capture_output=True, timeout=60)  # also waits for the background
    assert (tmp_path / "ray").exists()
    assert (tmp_path / "up").exists()


def test_the_dashboard_can_be_reached_through_its_service(manifest: Manifest) -> None:
    service, _ = manifest.of_kind("Service")
    assert [port["port"] for port in service["spec"]["ports"]] == [manifest.config.dashboard.port]
    assert manifest.config.dashboard.host == "0.0.0.0"
    assert service["spec"]["selector"] == {"ray.io/cluster": manifest.name, "ray.io/node-type": "head"}


def test_the_gateways_of_the_zones_get_requests_while_they_are_ready(manifest: Manifest) -> None:
    _, service = manifest.of_kind("Service")
    gateway = manifest.config.gateway
    assert (gateway.count, gateway.host) == (1, "0.0.0.0")
    assert [port["port"] for port in service["spec"]["ports"]] == [gateway.port]
    for group in manifest.zones:
        assert matches(service["spec"]["selector"], pod_labels(manifest, group["groupName"], group["labels"]))
        probe = group["template"]["spec"]["containers"][0]["readinessProbe"]
        assert probe["httpGet"] == {"path": "/readyz/zone", "port": gateway.port}


def test_the_sink_runs_in_that_cluster_with_its_token(manifest: Manifest) -> None:
    assert (manifest.config.sink.every, manifest.config.sink.cron) == (None, None), "Kubernetes has the schedule"
    (container,) = sink_job()["template"]["spec"]["containers"]
    assert f"--address=http://{manifest.name}-head-svc:8265" in container["command"]
    assert f"--namespace={manifest.config.namespace}" in container["command"]
    mode, token = container["env"]
    assert mode == {"name": "RAY_AUTH_MODE", "value": manifest.cluster["spec"]["authOptions"]["mode"]}
    assert token["valueFrom"] == {"secretKeyRef": {"name": manifest.name, "key": "auth_token"}}


def sink_job() -> dict[str, Any]:
    manifest = yaml.safe_load((CONFIGS / "kuberay-sink.yaml").read_text())
    assert (manifest["apiVersion"], manifest["kind"]) == ("batch/v1", "CronJob")
    schedule = manifest["spec"]
    check_cron(schedule["schedule"])
    time_zone(schedule["timeZone"])
    assert schedule["concurrencyPolicy"] == "Forbid"
    assert schedule["successfulJobsHistoryLimit"] + schedule["failedJobsHistoryLimit"] <= 3
    job: dict[str, Any] = schedule["jobTemplate"]["spec"]
    return job


def test_the_manifest_runs_the_sink_in_an_existing_ray_cluster_on_a_schedule_and_leaves_nothing_for_ever() -> None:
    job = sink_job()
    assert (job["backoffLimit"], job["template"]["spec"]["restartPolicy"]) == (0, "Never")

    (container,) = job["template"]["spec"]["containers"]
    assert container["command"][:3] == ["ray", "job", "submit"]
    submitted = submit.make_context("submit", container["command"][3:]).params
    assert not submitted["no_wait"], "the next run must not begin before this one has ended"
    python, option, module, *arguments = submitted["entrypoint"]
    assert (python, option, module) == ("python", "-m", "timetier.jobs.sink")
    options = main.make_context("sink", arguments).params
    assert (options["namespace"], options["every_s"]) == ("timetier", 86_400)
