// View state, such as filters, that is kept in the query string.

import { useCallback } from "react";
import { useNavigate, useSearchParams } from "react-router";

/** Like `useState` for one query parameter. The URL omits a value that equals `fallback`. */
export function useUrlState(name: string, fallback = ""): [string, (value: string) => void] {
  const [params] = useSearchParams();
  const navigate = useNavigate();
  const set = useCallback(
    (value: string) => {
      // Read the live URL, so that several updates in one event do not overwrite each other.
      const next = new URLSearchParams(location.search);
      if (value === fallback) next.delete(name);
      else next.set(name, value);
      navigate(
        { pathname: location.pathname, search: next.toString(), hash: location.hash },
        { replace: true },
      );
    },
    [name, fallback, navigate],
  );
  return [params.get(name) ?? fallback, set];
}
