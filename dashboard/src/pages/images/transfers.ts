// Uploads and pulls of images, which continue while the user visits other pages.

import { ApiError, ensureFreshLogin } from "~/api";
import { refreshQueries } from "~/api/live/refresh";
import { createStore } from "~/lib/store";

/** An image on its way to the member. A pull has no byte counts. */
export interface Transfer {
  id: string;
  name: string;
  sentBytes?: number;
  totalBytes?: number;
  cancel: () => void;
}

type Report = (sentBytes: number, totalBytes: number) => void;
/** Sends one image. */
export type Sender = (signal: AbortSignal, report: Report) => Promise<unknown>;

/** The running transfers of this tab. */
export const transfers = createStore<Transfer[]>([]);

/** Lists a transfer while it runs. Returns false if the user cancelled it. */
export async function runTransfer(id: string, name: string, send: Sender): Promise<boolean> {
  const controller = new AbortController();
  const warn = (event: Event) => event.preventDefault();
  addEventListener("beforeunload", warn);
  transfers.set([...transfers.get(), { id, name, cancel: () => controller.abort() }]);
  try {
    await send(controller.signal, (sentBytes, totalBytes) =>
      transfers.set(
        transfers.get().map((it) => (it.id === id ? { ...it, sentBytes, totalBytes } : it)),
      ),
    );
    refreshQueries("write");
    return true;
  } catch (error) {
    if (controller.signal.aborted) return false;
    throw error;
  } finally {
    removeEventListener("beforeunload", warn);
    transfers.set(transfers.get().filter((it) => it.id !== id));
  }
}

/** Uploads with XMLHttpRequest, because fetch does not report progress. */
export function upload(file: File, query: Record<string, string>): Sender {
  return async (signal, report) => {
    report(0, file.size);
    await ensureFreshLogin();
    signal.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open("POST", `/api/v1/image-imports/upload?${new URLSearchParams(query)}`);
    request.setRequestHeader("Content-Type", "application/octet-stream");
    request.responseType = "json";
    request.upload.onprogress = (event) => report(event.loaded, file.size);
    signal.addEventListener("abort", () => request.abort());
    await new Promise((resolve) => {
      request.onloadend = resolve;
      request.send(file);
    });
    if (request.status !== 202) throw new ApiError(request.status, request.response);
  };
}
