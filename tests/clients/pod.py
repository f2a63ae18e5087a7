"""pod.py ROOT OBJECTS: does the work of a kubelet for the Deployment on standard input.

Prints the variables of its container, each followed by a zero byte, and writes its mounted files below ROOT. OBJECTS/KIND/NAME/KEY has the values of
the Secrets and ConfigMaps that the manifests lack. A second run updates the volumes.
"""

import os
import sys
import tempfile
from pathlib import Path

import yaml

root, objects = map(Path, sys.argv[1:])
manifests = [part for part in yaml.safe_load_all(sys.stdin) if part]


def values(kind, name):
    for part in manifests:
        if (part["kind"], part["metadata"]["name"]) == (kind, name):
            return part["data"]
    return {file.name: file.read_text() for file in (objects / kind / name).iterdir()}


def write(path, text, mode):
    path.write_text(text)
    path.chmod(mode)
    # The group of ROOT stands for fsGroup.
    os.chown(path, -1, root.stat().st_gid)


pod = next(part for part in manifests if part["kind"] == "Deployment")["spec"]["template"]["spec"]
container = pod["containers"][0]
for source in container.get("envFrom", []):
    for name, value in values("ConfigMap", source["configMapRef"]["name"]).items():
        print(f"{name}={value}", end="\0")
for variable in container["env"]:
    secret = variable.get("valueFrom", {}).get("secretKeyRef")
    # The only other source is the address of the pod.
    value = values("Secret", secret["name"])[secret["key"]] if secret else variable.get("value", "127.0.0.1").replace("$$", "$")
    print(f"{variable['name']}={value}", end="\0")

for mount in container["volumeMounts"]:
    volume = next(volume for volume in pod["volumes"] if volume["name"] == mount["name"])
    if source := volume.get("secret"):
        files = values("Secret", source["secretName"])
    elif source := volume.get("configMap"):
        files = values("ConfigMap", source["name"])
    else:
        continue
    if "items" in source:
        files = {item["path"]: files[item["key"]] for item in source["items"]}
    target, mode = root / mount["mountPath"].lstrip("/"), source.get("defaultMode", 0o644)
    if "subPath" in mount:
        target.parent.mkdir(parents=True, exist_ok=True)
        write(target, files[mount["subPath"]], mode)
        continue
    target.mkdir(parents=True, exist_ok=True)
    version = Path(tempfile.mkdtemp(prefix="..", dir=target))
    version.chmod(0o755)
    for name, text in files.items():
        write(version / name, text, mode)
        if not (target / name).is_symlink():
            (target / name).symlink_to(f"..data/{name}")
    (target / "..data_tmp").symlink_to(version.name)
    (target / "..data_tmp").rename(target / "..data")
