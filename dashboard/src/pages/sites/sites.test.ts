import { expect, test } from "vitest";
import { firstProblem, matchesSearch, problemsFirst, type Site, withSite } from "./sites";

function site(name: string, status: object = {}, rest: object = {}): Site {
  const healthy = { health: "healthy", unprotected_vms: 0, hosts: [] };
  return { name, labels: {}, spec: {}, status: { ...healthy, ...status }, ...rest } as never;
}

test("the few sites with a problem come first among 2,500", () => {
  const sites = Array.from({ length: 2500 }, (_, index) => site(`shop-${index}`));
  sites[0] = site("shop-0", { health: "empty" });
  sites[700] = site("shop-700", { health: "degraded" });
  sites[1800] = site("shop-1800", { health: "degraded", unprotected_vms: 2 });
  sites[2499] = site("shop-2499", { health: "unreachable" });
  const names = problemsFirst(sites).map((it) => it.name);
  expect(names.slice(0, 5)).toEqual(["shop-2499", "shop-1800", "shop-700", "shop-1", "shop-2"]);
  expect(names.at(-1)).toBe("shop-0");
});

test("a search needs each word in the name, description, labels or host names", () => {
  const details = { labels: { region: "north" }, spec: { description: "At the Harbour" } };
  const shop = site("shop-12", { hosts: [{ name: "h7" }] }, details);
  expect(matchesSearch(shop, "")).toBe(true);
  expect(matchesSearch(shop, " SHOP harbour region=north h7")).toBe(true);
  expect(matchesSearch(shop, "shop south")).toBe(false);
});

test("a problem names its host, unless the whole site is unreachable", () => {
  const hosts = [{ name: "h2", problem: "it is disconnected" }];
  const problem = (status: object) => firstProblem(site("shop", status).status);
  expect(problem({ health: "degraded", hosts })).toBe("h2: it is disconnected");
  expect(problem({ health: "unreachable", hosts })).toBe("No host reaches the control plane");
  expect(problem({ hosts: [{ name: "h1", problem: null }] })).toBeUndefined();
});

test("choosing a site keeps the other labels of a selector", () => {
  expect(withSite({ site: "a", gpu: "yes" }, "b")).toEqual({ site: "b", gpu: "yes" });
  expect(withSite({ site: "a", gpu: "yes" }, "")).toStrictEqual({ gpu: "yes" });
});
