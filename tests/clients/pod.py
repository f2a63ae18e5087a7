"""pod.py ROOT OBJECTS: does the work of a kubelet for the Deployment on standard input.

Prints the variables of its container, and writes its mounted files below ROOT. OBJECTS/KIND/NAME/KEY has the values of
the Secrets and ConfigMaps that the manifests lack.
"""

import sys
from pathlib import Path

import yaml

root, objects = map(Path, sys.argv[1:])
manifests = [part for part in yaml.safe_load_all(sys.stdin) if part]


def values(kind, name):
    for part in manifests:
        if (part["kind"], part["metadata"]["name"]) == (kind, name):
            return part["data"]
    return {file.name: file.read_text() for file in (objects / kind / name).iterdir()}


pod = next(part for part in manifests if part["kind"] == "Deployment")["spec"]["template"]["spec"]
container = pod["containers"][0]
for variable in container["env"]:
    secret = variable.get("valueFrom", {}).get("secretKeyRef")
    # The only other source is the address of the pod.
    value = values("Secret", secret["name"])[secret["key"]] if secret else variable.get("value", "127.0.0.1")
    print(f"{variable['name']}={value}")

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
    if "subPath" in mount:
        files = {"": files[mount["subPath"]]}
    for name, text in files.items():
        path = root / mount["mountPath"].lstrip("/") / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
