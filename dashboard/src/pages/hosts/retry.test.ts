import { expect, test, vi } from "vitest";
import { ApiError } from "~/api/error";
import { retryIfChanged } from "./retry";

const changed = new ApiError(412, { code: "precondition-failed" });

test("an update is repeated after an ETag mismatch", async () => {
  const update = vi.fn().mockRejectedValueOnce(changed).mockResolvedValue("done");
  expect(await retryIfChanged(update)).toBe("done");
});

test("other errors and endless changes end the attempts", async () => {
  for (const [error, tries] of [
    [new ApiError(403), 1],
    [changed, 8],
  ] as const) {
    const update = vi.fn().mockRejectedValue(error);
    await expect(retryIfChanged(update)).rejects.toBe(error);
    expect(update).toHaveBeenCalledTimes(tries);
  }
});
