// The product's mark and name.

/** Shows the mark with the name beside it. */
export function Logo() {
  return (
    <span className="logo">
      <svg viewBox="0 0 24 24" aria-hidden="true">
        <rect width="24" height="24" rx="6" />
        <path d="M7.5 17V7l9 10V7" />
      </svg>
      NovaCron
    </span>
  );
}
