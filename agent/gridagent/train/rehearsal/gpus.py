"""Print [model, used bytes, total bytes] of each GPU that torch sees, as JSON. The contexts end with it."""

import json

from gridagent.train.common import device, gpu_choice

if __name__ == "__main__":
    found = []
    for index in (gpu.index for gpu in gpu_choice.visible_gpus()):
        free_bytes, total_bytes = device.module().mem_get_info(index)
        found.append([device.module().get_device_name(index), total_bytes - free_bytes, total_bytes])
    print(json.dumps(found))
