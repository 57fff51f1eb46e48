document.title = import.meta.env.VITE_GREETING
