// Error boundaries. An exception during rendering replaces only the affected row, card, panel or view with a notice.

import { Component, type ComponentChildren } from "preact";

interface Props {
  /** The element of the notice, for a boundary in a list or a table. */
  as?: "li" | "tr" | "div";
  children: ComponentChildren;
}

/** Shows a notice if a descendant fails to render. The next rendering of the parent tries again. */
export class Boundary extends Component<Props, { failed?: Props }> {
  componentDidCatch(error: unknown) {
    console.error(error);
    this.setState({ failed: this.props });
  }

  render() {
    const { as: Element = "div", children } = this.props;
    if (this.state.failed !== this.props) return children;
    const content = (
      <>
        This item cannot be displayed. The browser's console has the error.{" "}
        <button type="button" onClick={() => this.setState({ failed: undefined })}>
          Retry
        </button>
      </>
    );
    return (
      <Element class="render-error">
        {Element === "tr" ? <td colSpan={99}>{content}</td> : content}
      </Element>
    );
  }
}
