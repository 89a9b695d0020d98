// Commands and file transfers through the QEMU guest agent. All functions throw `ApiError`.

import { api, unwrap } from "~/api";
import { formatBytes } from "~/lib/format";
import { type Vm, vmParams } from "../vm";

const CHUNK_BYTES = 256 * 1024;
const DOWNLOAD_BYTES_MAX = 256 * 1024 * 1024;
const POLL_MS = 500;

const fromBase64 = (text: string) => Uint8Array.from(atob(text), (it) => it.charCodeAt(0));
const toBase64 = (bytes: Uint8Array) =>
  btoa(Array.from(bytes, (it) => String.fromCharCode(it)).join(""));

/** Runs `command` in the guest's shell and waits for its exit. Aborting leaves it running. */
export async function runCommand(vm: Vm, command: string, signal: AbortSignal) {
  const body =
    vm.spec.os === "windows"
      ? { program: "cmd.exe", args: ["/c", command] }
      : { program: "/bin/sh", args: ["-c", command] };
  let status = await unwrap(
    api.POST("/api/v1/vms/{vm}/exec", { params: vmParams(vm), body, signal }),
  );
  const params = vmParams(vm, { pid: status.pid });
  while (status.exit_code == null) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    status = await unwrap(api.GET("/api/v1/vms/{vm}/exec", { params, signal }));
  }
  const output = [status.stdout, status.stderr]
    .map((it) => new TextDecoder().decode(fromBase64(it)))
    .join("");
  return { exitCode: status.exit_code, truncated: status.truncated, output };
}

/** Reads a guest file. Fails at 256 MiB, because a guest can send data without end. */
export async function readFile(vm: Vm, path: string, signal: AbortSignal): Promise<Blob> {
  const chunks = [];
  for (let offset = 0; offset < DOWNLOAD_BYTES_MAX; offset += CHUNK_BYTES) {
    const { data } = await unwrap(
      api.GET("/api/v1/vms/{vm}/file", { params: vmParams(vm, { path, offset }), signal }),
    );
    const chunk = fromBase64(data);
    chunks.push(chunk);
    if (chunk.length < CHUNK_BYTES) return new Blob(chunks, { type: "application/octet-stream" });
  }
  throw new Error(
    `Cannot download ${path}: use the CLI for ${formatBytes(DOWNLOAD_BYTES_MAX)} or more`,
  );
}

/** Creates or replaces a guest file. It cannot be aborted, which would leave a partial file. */
export async function writeFile(vm: Vm, path: string, file: Blob) {
  for (let offset = 0; offset === 0 || offset < file.size; offset += CHUNK_BYTES) {
    const data = toBase64(
      new Uint8Array(await file.slice(offset, offset + CHUNK_BYTES).arrayBuffer()),
    );
    await unwrap(
      api.PUT("/api/v1/vms/{vm}/file", { params: vmParams(vm), body: { path, offset, data } }),
    );
  }
}
