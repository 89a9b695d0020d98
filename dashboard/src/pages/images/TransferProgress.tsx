// The progress of an upload or pull.

import { formatBytes } from "~/lib/format";
import { Notice, Progress } from "~/ui";
import type { Transfer } from "./transfers";

/** Shows the bytes sent, or the step that the member is working on. */
export function TransferProgress({ name, sentBytes = 0, totalBytes }: Transfer) {
  if (totalBytes === undefined)
    return <Notice tone="info" title={`The member is downloading ${name}`} />;
  const detail =
    sentBytes < totalBytes
      ? `${formatBytes(sentBytes)} of ${formatBytes(totalBytes)}`
      : "Processing on the member";
  return (
    <Progress label={`Uploading ${name}`} value={sentBytes} max={totalBytes} detail={detail} />
  );
}
