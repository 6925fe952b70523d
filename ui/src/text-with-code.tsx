// Renders text from the pool, formatting the parts between backticks as code.

export const TextWithCode = ({ text }: { text: string }) => (
  <>{text.split("`").map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}</>
);
