fetch("status").then((response) => response.text()).then((text) => { document.getElementById("status").textContent = text; });
