// Renders text from the pool, formatting the parts between backticks as code.

import { clip } from "./untrusted";

export const TextWithCode = ({ text }: { text: string }) => (
  <>
    {clip(text)
      .split("`")
      .map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}
  </>
);
